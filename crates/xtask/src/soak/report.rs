//! Whether the recorded results of the soak are green.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;

use super::results;
use crate::check::Check;
use crate::check::figures::Figures;
use crate::step::say;

/// Prints the last result of each part, with its figures. Fails if a result is red or missing.
pub fn print(root: &Path, parts: &[&Check]) -> anyhow::Result<()> {
    let results = results::read(root)?;
    let figures = Figures::read(root)?;

    let mut faulty = Vec::new();
    for (part, ..) in parts {
        let mut result = results.get(*part).cloned().unwrap_or_default();
        if let Some(fault) = fault(&result) {
            result = format!("[{fault}] {result}");
            faulty.push(*part);
        }
        say(results::row(part, &result).trim_end());
        figures.lines(part).for_each(|line| say(&format!("    {line}")));
    }

    ensure!(
        faulty.is_empty(),
        "these parts are red or missing: {}",
        faulty.join(" ")
    );
    Ok(())
}

/// Fails unless all parts have tested the same commit, without further changes.
pub fn check_one_commit(root: &Path, parts: &[&Check]) -> anyhow::Result<()> {
    let results = results::read(root)?;
    let commits = BTreeSet::from_iter(parts.iter().filter_map(|part| results.get(part.0)?.split(' ').next()));
    let is_commit = |commit: &&str| commit.bytes().all(|byte| byte.is_ascii_hexdigit());
    ensure!(
        commits.len() == 1 && commits.iter().all(is_commit),
        "the parts have tested {commits:?}; commit your changes, and run the whole soak"
    );
    Ok(())
}

/// A result has the form `COMMIT STATUS in N s, REMARKS`.
fn fault(result: &str) -> Option<&'static str> {
    let (_, outcome) = result.split_once(' ').unwrap_or_default();
    if outcome.is_empty() || outcome.starts_with("Skipped") {
        Some("missing")
    } else if !results::has_passed(result) {
        Some("red")
    } else if outcome.contains("with skips") {
        Some("missing: some tests were skipped")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::super::parts;
    use super::*;

    #[test]
    fn only_a_result_without_skips_or_repeats_is_green() {
        for (result, expected) in [
            ("a Passed in 5 s", None),
            ("a Passed in 5 s, with skips", Some("missing")),
            ("a Passed in 5 s, with flaky tests", Some("red")),
            ("a Failed in 5 s: cause", Some("red")),
            ("a Skipped in 0 s", Some("missing")),
            ("", Some("missing")),
        ] {
            assert_eq!(
                fault(result).and_then(|text| text.split(':').next()),
                expected,
                "{result}"
            );
        }
    }

    #[test]
    fn whole_soak_needs_one_commit_without_changes() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        std::fs::create_dir(root.join("tests")).unwrap();
        let parts = Vec::from_iter(parts::all().take(2));

        for (commits, is_whole) in [(["a", "a"], true), (["a", "b"], false), (["a-dirty", "a-dirty"], false)] {
            for (part, commit) in parts.iter().zip(commits) {
                results::write(root, part.0, format!("{commit} Passed in 5 s")).unwrap();
            }
            assert_eq!(check_one_commit(root, &parts).is_ok(), is_whole, "{commits:?}");
        }
    }
}
