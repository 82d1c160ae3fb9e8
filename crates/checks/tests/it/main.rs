//! `docs/checks.md` has every check, and every entry belongs to a check that exists.
#![allow(clippy::unwrap_used, missing_docs)]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use cairn_checks::{Check, GROUPS, Reporter};

/// The page is generated from here on.
const MARK: &str = "<!-- Generated from crates/checks/src/table.rs: run the tests with CAIRN_BLESS=1. -->\n";

fn in_repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
}

fn section(check: Check) -> String {
    let entry = check.entry();
    let severities = Vec::from_iter(check.severities().iter().map(|severity| severity.name()));
    let threshold = entry.threshold.map(|text| format!("- **Threshold:** {text}\n"));
    format!(
        "\n#### `{}`\n\n{}\n\n- **Severity:** {}\n{}- **Remedy:** {}\n",
        check.name(),
        entry.meaning,
        severities.join(" or "),
        threshold.unwrap_or_default(),
        entry.remedy
    )
}

#[test]
fn page_of_checks_is_current() {
    let path = in_repository("docs/checks.md");
    let page = std::fs::read_to_string(&path).unwrap();
    let mut parts = vec![page.split_inclusive(MARK).next().unwrap().to_owned()];
    for (reporter, title) in [
        (Reporter::Doctor, "Checks of `cairn doctor`"),
        (Reporter::Router, "Findings of routers"),
    ] {
        parts.push(format!("\n## {title}\n"));
        for group in GROUPS.iter().filter(|group| group.reporter == reporter) {
            parts.push(format!("\n### {}\n", group.title));
            parts.extend(group.checks.iter().copied().map(section));
        }
    }
    cairn_testkit::golden(&path, parts.concat());
}

/// The variants of `Check` that the sources below a directory name.
fn named_below(path: &Path) -> BTreeSet<String> {
    if path.is_dir() {
        let entries = std::fs::read_dir(path).unwrap();
        return entries.flat_map(|entry| named_below(&entry.unwrap().path())).collect();
    }
    let source = std::fs::read_to_string(path).unwrap();
    let variant = |rest: &str| rest.chars().take_while(char::is_ascii_alphanumeric).collect();
    source.split("Check::").skip(1).map(variant).collect()
}

#[test]
fn each_entry_has_its_own_name_and_is_reported() {
    let mut names = BTreeSet::new();
    let mut of_doctor = named_below(&in_repository("crates/operator/src/doctor"));
    of_doctor.extend(named_below(&in_repository("crates/checks/src/shared.rs")));
    let of_routers = named_below(&in_repository("crates/router/src"));
    for group in GROUPS {
        let reported = match group.reporter {
            Reporter::Doctor => &of_doctor,
            Reporter::Router => &of_routers,
        };
        for check in group.checks {
            assert!(names.insert(check.name()), "{check:?} has the name of another check");
            assert!(reported.contains(&format!("{check:?}")), "nothing reports {check:?}");
        }
    }
}
