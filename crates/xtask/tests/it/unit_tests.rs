//! Tests that every unit test runs, and that logic stays within reach of unit tests.

use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::layers::metadata;

/// The binary has about 180 lines: two for each subcommand, the help, and the allocator.
const BINARY_LINES_MAX: usize = 250;

/// The targets of all crates in the workspace.
fn targets() -> Vec<Value> {
    let metadata = metadata();
    let packages = metadata["packages"].as_array().unwrap().iter();
    packages
        .flat_map(|package| package["targets"].as_array().unwrap().clone())
        .collect()
}

pub fn rust_files(path: &Path) -> Vec<PathBuf> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| rust_files(&entry.unwrap().path())).collect(),
        Err(_) if path.extension().is_some_and(|extension| extension == "rs") => vec![path.to_owned()],
        Err(_) => Vec::new(),
    }
}

/// The files of a target. A target with `main.rs` or `lib.rs` owns that directory. Any other owns the root file and the
/// declared modules.
fn sources(target: &Value) -> Vec<PathBuf> {
    let root = Path::new(target["src_path"].as_str().unwrap());
    let directory = root.parent().unwrap();
    if root.ends_with("main.rs") || root.ends_with("lib.rs") {
        return rust_files(directory);
    }
    let text = std::fs::read_to_string(root).unwrap();
    let modules = text
        .lines()
        .filter_map(|line| line.trim_start_matches("pub ").strip_prefix("mod ")?.strip_suffix(';'));
    modules
        .flat_map(|name| [directory.join(name), directory.join(name).with_extension("rs")])
        .filter(|path| path.exists())
        .flat_map(|path| rust_files(&path))
        .chain([root.to_owned()])
        .collect()
}

/// Whether a line has an attribute such as `#[test]`, `#[tokio::test]` or `#[cfg(all(test, unix))]`.
fn is_test_attribute(line: &str) -> bool {
    let line = line.trim_start();
    let is_attribute = line.starts_with("#[") || line.starts_with("#![");
    let before_text = line.split('"').next().unwrap_or_default();
    is_attribute
        && before_text
            .split(|c: char| !c.is_alphanumeric() && c != '_')
            .any(|word| word == "test")
}

#[test]
fn test_attributes_are_recognised() {
    for line in [
        "#[test]",
        "    #[tokio::test(start_paused = true)]",
        "#[cfg(all(test, unix))]",
        "#![cfg(test)]",
    ] {
        assert!(is_test_attribute(line), "{line}");
    }
    for line in ["// #[test]", "#[cfg(feature = \"test\")]", "#[serde(default = latest)]"] {
        assert!(!is_test_attribute(line), "{line}");
    }
}

#[test]
fn targets_that_cargo_does_not_test_have_no_tests() {
    let untested: Vec<Value> = targets().into_iter().filter(|target| target["test"] == false).collect();
    assert!(untested.iter().any(|target| target["name"] == "cairn"));
    let files = untested.iter().flat_map(sources);
    let with_tests: Vec<PathBuf> = files
        .filter(|file| std::fs::read_to_string(file).unwrap().lines().any(is_test_attribute))
        .collect();
    assert!(
        with_tests.is_empty(),
        "these tests never run; move them with their code into a library crate: {with_tests:#?}"
    );
}

/// The machines of CI have all tools, so no run there would show a missing `#[ignore]`.
#[test]
fn tests_that_need_a_tool_or_input_are_ignored() {
    let needs = "captures data idle_cpu jaeger netns prometheus redis releases valgrind";
    let endings: Vec<String> = needs.split(' ').map(|need| format!("_needs_{need}() {{")).collect();
    let mut found = 0;
    for file in rust_files(Path::new("..")) {
        let text = std::fs::read_to_string(&file).unwrap();
        for item in text
            .split("\n\n")
            .filter(|item| endings.iter().any(|ending| item.contains(ending)))
        {
            assert!(item.contains("#[ignore"), "{file:?} lacks #[ignore] in:\n{item}");
            found += 1;
        }
    }
    assert!(found > 0);
}

#[test]
fn binary_crate_stays_small() {
    let binary = targets().into_iter().find(|target| target["name"] == "cairn").unwrap();
    let files = sources(&binary);
    let lines: usize = files
        .iter()
        .map(|file| std::fs::read_to_string(file).unwrap().lines().count())
        .sum();
    assert!(
        (1..=BINARY_LINES_MAX).contains(&lines),
        "the binary has {lines} lines; move logic into a library crate, whose unit tests run: {files:#?}"
    );
}
