//! Whether the recorded result of each part of the soak is green, and still holds for these files.

use std::path::Path;

use anyhow::ensure;

use super::inputs::Inputs;
use super::results;
use super::test_modules::TestModules;
use crate::check::Check;
use crate::step::say;

/// The recorded result of a part, and why it doesn't count if it doesn't.
pub struct PartReport {
    pub part: &'static str,
    result: String,
    pub fault: Option<String>,
}

/// Judges the last run of each part.
pub fn judge(root: &Path, parts: impl Iterator<Item = &'static Check>) -> anyhow::Result<Vec<PartReport>> {
    let mut results = results::read(root)?;
    let modules = TestModules::read(root)?;
    let mut reports = Vec::new();
    for (part, _, action) in parts {
        let result = results.remove(*part).unwrap_or_default();
        let inputs = Inputs::of(root, action)?;
        let fault = fault(&result, |commit| {
            let mut changed = inputs.changed_since(root, commit)?;
            changed.retain(|path| !modules.is_unread(action, path));
            Some(changed)
        });
        reports.push(PartReport { part, result, fault });
    }
    Ok(reports)
}

/// Prints each result. Fails if one is stale, red or missing.
pub fn print(reports: &[PartReport]) -> anyhow::Result<()> {
    for PartReport { part, result, fault } in reports {
        let fault = fault.as_ref().map(|fault| format!("[{fault}] ")).unwrap_or_default();
        say(results::row(part, &format!("{fault}{result}")).trim_end());
    }
    let faults = reports.iter().filter(|report| report.fault.is_some()).count();
    ensure!(
        faults == 0,
        "{faults} of {} parts are stale, red or missing; `cargo xtask soak --resume` runs those",
        reports.len()
    );
    Ok(())
}

/// A result has the form `COMMIT STATUS in N s, REMARKS`.
fn fault(result: &str, changed_since: impl Fn(&str) -> Option<Vec<String>>) -> Option<String> {
    let (commit, outcome) = result.split_once(' ').unwrap_or_default();
    if outcome.is_empty() || outcome.starts_with("Skipped") {
        return Some("missing".to_owned());
    }
    if !results::has_passed(result) {
        return Some("red".to_owned());
    }
    if outcome.contains("with skips") {
        return Some("missing: some tests were skipped".to_owned());
    }
    match changed_since(commit).as_deref() {
        None => Some("stale: the tested files are in no commit of this repository".to_owned()),
        Some([]) => None,
        Some([path]) => Some(format!("stale: {path} has changed")),
        Some(paths) => Some(format!("stale: {} files have changed", paths.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_green_result_with_unchanged_inputs_counts() {
        let changed_since = |commit: &str| match commit {
            "same" => Some(Vec::new()),
            "older" => Some(vec!["Cargo.lock".to_owned()]),
            _ => None,
        };
        for (result, expected) in [
            ("same Passed in 5 s", None),
            ("same Passed in 5 s, with skips", Some("missing")),
            ("same Passed in 5 s, with flaky tests", Some("red")),
            ("same Failed in 5 s: cause", Some("red")),
            ("same Skipped in 0 s", Some("missing")),
            ("", Some("missing")),
            ("older Passed in 5 s", Some("stale")),
            ("same-dirty Passed in 5 s", Some("stale")),
        ] {
            let fault = fault(result, changed_since);
            assert_eq!(fault.as_deref().and_then(|text| text.split(':').next()), expected);
            let report = PartReport {
                part: "part",
                result: result.to_owned(),
                fault,
            };
            assert_eq!(print(&[report]).is_ok(), expected.is_none(), "{result}");
        }
    }
}
