//! Which parts of the soak can notice a change in a Python test module.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::Context;

use crate::check::Action;
use crate::tools::output;

/// The Python test modules of the repository.
pub struct TestModules {
    /// The names of those that another file imports.
    imported: BTreeSet<String>,
}

impl TestModules {
    pub fn read(root: &Path) -> anyhow::Result<Self> {
        let line = r"git grep -hoE --untracked ^\s*(from|import)\s+test_\w+ -- *.py";
        let imports = output(root, line).with_context(|| format!("`{line}` failed"))?;
        let names = imports.lines().filter_map(|line| line.split_whitespace().last());
        Ok(Self {
            imported: names.map(str::to_owned).collect(),
        })
    }

    /// Whether `path` is a test module that the part doesn't run, and that nothing imports. One Rust test reads the names of all
    /// modules, but `verify` runs it after each change.
    pub fn is_unread(&self, action: &Action, path: &str) -> bool {
        let module = path.strip_prefix("tests/").and_then(|path| path.strip_suffix(".py"));
        let name = module.and_then(|module| module.rsplit('/').next());
        name.is_some_and(|name| name.starts_with("test_") && !self.imported.contains(name))
            && !matches!(action, Action::Pytest(line) if collects(line, path))
    }
}

/// Whether pytest with the arguments in `line` loads a module.
fn collects(line: &str, path: &str) -> bool {
    let covers = |argument: &str| Path::new(path).starts_with(argument.split("::").next().unwrap_or(argument));
    let words = || line.split_whitespace();
    let named = Vec::from_iter(words().filter(|word| word.starts_with("tests")));
    let is_ignored = words().filter_map(|word| word.strip_prefix("--ignore=")).any(covers);
    (named.is_empty() || named.into_iter().any(covers)) && !is_ignored
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_module_concerns_the_parts_that_run_it_or_could_import_it() {
        let modules = TestModules::read(&crate::root()).unwrap();
        let parts = [
            Action::Pytest("tests/real --soak --ignore=tests/real/test_small_cache.py"),
            Action::Pytest("tests/real/test_small_cache.py::test_one --soak"),
            Action::Pytest("--soak -m soak --ignore=tests/real"),
            Action::SoakRustTests,
        ];
        for (path, expected) in [
            ("tests/real/test_new.py", [true, false, false, false]),
            ("tests/real/test_small_cache.py", [false, true, false, false]),
            ("tests/really/test_new.py", [false, false, true, false]),
            // Other modules import this one.
            ("tests/field/test_model.py", [true; 4]),
            ("tests/real/conftest.py", [true; 4]),
            ("tests/testkit.py", [true; 4]),
            ("crates/bench/src/test_new.py", [true; 4]),
        ] {
            let reads = parts.each_ref().map(|part| !modules.is_unread(part, path));
            assert_eq!(reads, expected, "{path}");
        }
    }
}
