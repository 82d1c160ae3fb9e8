//! Marks a cache salt with the run of an engine, so that no other run finds the blocks in a store.
//!
//! An engine's own caches end with its run, so block keys leave the mark out. All engines of a pool then have the same keys, and a
//! router computes them once.

/// Stands between a salt and the run.
const MARK: &str = "-run";
const RUN_DIGITS: usize = 16;

/// The salt that an engine gets in place of `salt`.
#[must_use]
pub fn with_run(salt: &str, run: u64) -> String {
    format!("{salt}{MARK}{run:0RUN_DIGITS$x}")
}

/// The salt in the block keys of an engine that got this `salt`.
#[must_use]
pub fn without_run(salt: &str) -> &str {
    let is_run = |run: &str| run.len() == RUN_DIGITS && run.bytes().all(|digit| digit.is_ascii_hexdigit());
    match salt.rsplit_once(MARK) {
        Some((plain, run)) if is_run(run) => plain,
        Some(_) | None => salt,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_mark_is_removed() {
        for run in [0, 7, u64::MAX] {
            assert_eq!(without_run(&with_run("a-run", run)), "a-run");
        }
        for salt in ["", "a", "test-run", "test-run7", "a-run000000000000000x"] {
            assert_eq!(without_run(salt), salt);
        }
    }
}
