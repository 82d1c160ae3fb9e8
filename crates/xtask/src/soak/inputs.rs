//! The files that a part of the soak depends on, and which of them have changed since a commit.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Context;

use super::results;
use crate::check::Action;
use crate::tools::output;

/// No part of the soak reads these files.
const UNREAD: [&str; 7] = [
    results::FILE,
    ".github/",
    "docs/adr/",
    "docs/images/",
    "docs/contributing.md",
    "tests/README.md",
    "SECURITY.md",
];
/// Rust tests read no other files in `tests`.
const SHARED_WITH_RUST: [&str; 3] = ["tests/fixtures/", "tests/environment.txt", "tests/rustc_for_tests.sh"];

/// What a part depends on. A file counts unless it is known to have no effect, so a new kind of file makes results stale.
pub enum Inputs {
    /// The tests of one crate: its folder, and the sources of its dependencies.
    Crate {
        folder: String,
        dependencies: BTreeSet<String>,
    },
    /// Tests of the program `cairn`. They also run commands from the manual, and the files in `deploy`.
    Program { crates: BTreeSet<String> },
    /// Every file.
    Workspace,
}

impl Inputs {
    pub fn of(root: &Path, action: &Action) -> anyhow::Result<Self> {
        Ok(match action {
            Action::Longer(package, ..) | Action::Search(package, ..) => Self::Crate {
                folder: package.trim_start_matches("cairn-").to_owned(),
                dependencies: crates(root, package, "normal,build,dev")?,
            },
            Action::Pytest(_) | Action::Script(..) | Action::OnTrace(..) => Self::Program {
                crates: crates(root, "cairn", "normal,build")?,
            },
            Action::Run(_)
            | Action::Install(_)
            | Action::RustTests
            | Action::IgnoredRustTests
            | Action::ClocklessRustTests
            | Action::SoakRustTests
            | Action::IdleRustTests
            | Action::Links => Self::Workspace,
        })
    }

    /// The inputs that differ from `commit`, including uncommitted and new files. `None` if git doesn't know the commit.
    pub fn changed_since(&self, root: &Path, commit: &str) -> Option<Vec<String>> {
        let changed = output(root, &format!("git diff --name-only --no-renames {commit} --"))?;
        let new = output(root, "git ls-files --others --exclude-standard")?;
        let paths = changed.lines().chain(new.lines()).filter(|path| self.contains(path));
        Some(paths.map(str::to_owned).collect())
    }

    fn contains(&self, path: &str) -> bool {
        let is_in = |prefixes: &[&str]| prefixes.iter().any(|prefix| path.starts_with(prefix));
        if is_in(&UNREAD) {
            return false;
        }
        let in_crate = path.strip_prefix("crates/").and_then(|rest| rest.split_once('/'));
        match (self, in_crate) {
            // `xtask` holds the sizes of the parts, and `features` selects the features of all dependencies.
            (Self::Workspace, _) | (_, Some(("xtask" | "features", _))) => true,
            (Self::Crate { folder, dependencies }, Some((name, file))) => {
                name == folder || (dependencies.contains(name) && !file.starts_with("tests/"))
            }
            (Self::Crate { .. }, None) => is_in(&SHARED_WITH_RUST) || !(is_in(&["tests/"]) || path.ends_with(".md")),
            (Self::Program { crates }, Some((name, file))) => crates.contains(name) && !file.starts_with("tests/"),
            (Self::Program { .. }, None) => !is_in(&["fuzz/", "CHANGELOG.md"]),
        }
    }
}

/// The folders in `crates` of a package and its dependencies.
fn crates(root: &Path, package: &str, edges: &str) -> anyhow::Result<BTreeSet<String>> {
    let line = format!("cargo tree --locked --all-features --prefix none --edges {edges} --package {package}");
    let tree = output(root, &line).with_context(|| format!("`{line}` failed"))?;
    let names = tree.lines().filter_map(|line| line.split(' ').next());
    let ours = names.filter(|name| name.starts_with("cairn"));
    Ok(ours.map(|name| name.trim_start_matches("cairn-").to_owned()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tools::commit;

    #[test]
    fn change_concerns_only_the_parts_that_can_notice_it() {
        let of = |action| Inputs::of(&crate::root(), &action).unwrap();
        let parts = [
            of(Action::Longer("cairn-sim", "", "", ["", ""])),
            of(Action::Pytest("tests/real")),
            of(Action::SoakRustTests),
        ];
        for (path, expected) in [
            ("crates/routing/src/lib.rs", [true, true, true]),
            ("crates/routing/tests/it/main.rs", [false, false, true]),
            ("crates/router/src/lib.rs", [false, true, true]),
            ("crates/sim/tests/it/main.rs", [true, false, true]),
            ("crates/testkit/src/lib.rs", [true, false, true]),
            ("crates/xtask/src/soak.rs", [true, true, true]),
            ("tests/testkit.py", [false, true, true]),
            ("tests/fixtures/traces.py", [true, true, true]),
            ("docs/kubernetes.md", [false, true, true]),
            ("Cargo.lock", [true, true, true]),
            ("new/kind/of.file", [true, true, true]),
            ("docs/adr/index.md", [false, false, false]),
            ("tests/soak.txt", [false, false, false]),
        ] {
            assert_eq!(parts.each_ref().map(|part| part.contains(path)), expected, "{path}");
        }
    }

    #[test]
    fn committed_uncommitted_and_new_files_are_changes() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let git = |line: &str| {
            output(
                root,
                &format!("git -c user.name=a -c user.email=a@example.invalid {line}"),
            )
            .unwrap()
        };
        let write = |name: &str, text: &str| std::fs::write(root.join(name), text).unwrap();
        git("init");
        for name in ["committed", "edited", "kept"] {
            write(name, "old");
        }
        git("add .");
        git("commit --no-gpg-sign -m first");
        let first = commit(root).unwrap();
        assert_eq!(Inputs::Workspace.changed_since(root, &first), Some(Vec::new()));
        write("committed", "new");
        git("commit --no-gpg-sign -am second");
        write("edited", "new");
        write("new", "new");
        let changed = Inputs::Workspace.changed_since(root, &first).unwrap();
        assert_eq!(changed, ["committed", "edited", "new"]);
        assert_eq!(Inputs::Workspace.changed_since(root, &format!("{first}-dirty")), None);
    }
}
