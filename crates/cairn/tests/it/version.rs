//! Program, chart and packages have one version.

use std::path::Path;
use std::process::Command;

use crate::support::CAIRN;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

fn printed(program: &str, args: &[&str]) -> String {
    let output = Command::new(program).current_dir(ROOT).args(args).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

fn numbers(version: &str) -> Option<Vec<u32>> {
    version.split('.').map(|part| part.parse().ok()).collect()
}

#[test]
fn version_names_commit_and_profile() {
    let directory = Path::new(CAIRN).parent().unwrap().file_name().unwrap();
    let profile = directory.to_str().unwrap().replace("debug", "dev");
    let line = printed(CAIRN, &["--version"]);
    let commit = line.strip_prefix(&format!("cairn {VERSION} (")).expect(&line);
    let commit = commit.strip_suffix(&format!(", {profile})\n")).expect(&line);
    if Path::new(ROOT).join(".git").exists() && option_env!("CAIRN_COMMIT").is_none() {
        // Later commits may have left the sources as they were. `crates/xtask/tests/it/commit.rs` tests which commit it is.
        assert!(
            commit.len() == 7 && commit.chars().all(|digit| digit.is_ascii_hexdigit()),
            "{line}"
        );
    }
}

#[test]
fn chart_and_packages_have_the_version_of_the_program() {
    let read = |file: &str| std::fs::read_to_string(Path::new(ROOT).join(file)).unwrap();
    for (file, before) in [
        ("deploy/helm/cairn/Chart.yaml", "\nversion: "),
        ("deploy/helm/cairn/Chart.yaml", "\nappVersion: "),
        ("deploy/compose/compose.yaml", "-cairn:"),
        ("docs/install.md", " cairn:"),
    ] {
        let text = read(file);
        let mut rests = text
            .split(before)
            .skip(1)
            .filter(|rest| rest.starts_with(char::is_numeric))
            .peekable();
        assert!(
            rests.peek().is_some() && rests.all(|rest| rest.starts_with(VERSION)),
            "{file}: {before}"
        );
    }
    // The wheel has the version of this crate; the Debian package and the image have that of xtask.
    assert!(read("pyproject.toml").contains("dynamic = [\"version\""));
    assert!(read("crates/xtask/Cargo.toml").contains("version.workspace = true"));
}

#[test]
fn changelog_has_rising_versions_up_to_this_one() {
    let headings = include_str!("../../../../CHANGELOG.md").split("\n## ").skip(1);
    let versions: Vec<_> = headings
        .map(|rest| rest.lines().next().unwrap())
        .filter(|heading| *heading != "0.3.0, second release")
        .map(|heading| numbers(heading).unwrap_or_else(|| panic!("the section `{heading}` is no version")))
        .collect();
    assert_eq!(versions.first(), numbers(VERSION).as_ref());
    assert!(versions.is_sorted_by(|newer, older| newer > older), "{versions:?}");
}
