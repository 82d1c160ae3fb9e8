//! The last result of each part of the soak. The file is committed, so that a soak can span machines.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::Context;

use crate::check::figures;
use crate::tools::{commit, output};

const FILE: &str = "tests/soak.txt";
const HEAD: &str = "# The last run of each part of `cargo xtask soak`: commit, result and duration.\n";

/// What the file says about each part.
pub fn read(root: &Path) -> anyhow::Result<BTreeMap<String, String>> {
    let text = match std::fs::read_to_string(root.join(FILE)) {
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        text => text.with_context(|| format!("reading {FILE}"))?,
    };
    let rows = text.lines().filter(|line| !line.starts_with('#'));
    Ok(rows
        .filter_map(|line| line.split_once(' '))
        .map(|(part, result)| (part.to_owned(), result.trim().to_owned()))
        .collect())
}

/// Replaces the result of one part.
pub fn write(root: &Path, part: &str, result: String) -> anyhow::Result<()> {
    let mut results = read(root)?;
    results.insert(part.to_owned(), result);
    let rows: String = results.iter().map(|(part, result)| row(part, result) + "\n").collect();
    std::fs::write(root.join(FILE), HEAD.to_owned() + &rows).with_context(|| format!("writing {FILE}"))
}

/// Whether all tests of a result have passed at once. A test that passes only when it is repeated is a fault.
pub fn has_passed(result: &str) -> bool {
    let (_, outcome) = result.split_once(' ').unwrap_or_default();
    outcome.starts_with("Passed") && !outcome.contains("flaky")
}

/// A line of the file and of the report.
pub fn row(part: &str, result: &str) -> String {
    format!("{part:18} {result}")
}

/// The commit under test, with `-dirty` if a file differs from it that the soak doesn't write.
pub fn tested_commit(root: &Path) -> String {
    let changes = output(
        root,
        &format!("git status --porcelain -- . :!{FILE} :!{}", figures::FILE),
    );
    match commit(root) {
        Some(commit) if changes.is_some_and(|changes| changes.is_empty()) => commit,
        Some(commit) => commit + "-dirty",
        None => "unknown".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_replaces_only_that_of_its_part() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        std::fs::create_dir(root.join("tests")).unwrap();
        for (part, result) in [("a", "1 Failed"), ("b", "1 Passed"), ("a", "2 Passed")] {
            write(root, part, result.to_owned()).unwrap();
        }
        let results: Vec<_> = read(root).unwrap().into_values().collect();
        assert_eq!(results, ["2 Passed", "1 Passed"]);
    }
}
