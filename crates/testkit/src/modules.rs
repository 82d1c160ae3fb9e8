//! Checks the imports between a crate's modules.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Reads the source files below `dir` without tests, by module path (`crate::body::edit`).
pub fn read_modules(dir: &Path, parent: &str, found: &mut BTreeMap<String, String>) {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        let module = format!("{parent}::{name}");
        if path.is_dir() {
            read_modules(&path, &module, found);
        } else if name != "lib" && name != "tests" {
            let text = std::fs::read_to_string(&path).unwrap();
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            found.insert(module, code.replace("super::", &format!("{parent}::")));
        }
    }
}

/// All paths into the crate that a module uses, and its submodules.
fn used_paths(module: &str, code: &str) -> Vec<String> {
    let submodules = code
        .lines()
        .filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));
    let mut paths: Vec<String> = submodules.map(|name| format!("{module}::{name}")).collect();
    for (at, _) in code.match_indices("crate::") {
        let end = code[at..].find(|c: char| !c.is_alphanumeric() && c != '_' && c != ':');
        let (path, rest) = code[at..].split_at(end.unwrap_or(code.len() - at));
        let group = rest.strip_prefix('{').and_then(|rest| rest.split('}').next());
        let items = group.unwrap_or_default().split(',');
        paths.extend(items.map(|item| format!("{path}{}", item.trim())));
    }
    paths
}

/// Asserts that each module imports only from those above it in the table of `lib.rs`. Returns the number of imports.
#[must_use]
pub fn check_order(src: &Path) -> usize {
    let lib = std::fs::read_to_string(src.join("lib.rs")).unwrap();
    let order = Vec::from_iter(
        lib.lines()
            .filter_map(|line| line.strip_prefix("//! | `")?.split('`').next()),
    );
    let position = |path: &str| order.iter().position(|module| path.split("::").nth(1) == Some(module));
    let mut code = BTreeMap::new();
    read_modules(src, "crate", &mut code);
    let mut checked = 0;
    for (module, text) in &code {
        assert!(position(module).is_some(), "the table in lib.rs lacks {module}");
        for path in used_paths(module, text) {
            assert!(position(&path) <= position(module), "{module} imports {path}");
            checked += usize::from(position(&path).is_some());
        }
    }
    checked
}

/// Asserts that no modules, including submodules, import each other in a circle. Returns the number of imports.
#[must_use]
pub fn check_no_circles(src: &Path) -> usize {
    let mut code = BTreeMap::new();
    read_modules(src, "crate", &mut code);
    let module_of = |path: &String| {
        let is_in = |module: &&String| format!("{path}::").starts_with(&format!("{module}::"));
        code.keys().filter(is_in).max_by_key(|module| module.len()).cloned()
    };
    let mut imports: BTreeMap<&String, BTreeSet<String>> = BTreeMap::new();
    for (module, text) in &code {
        let used = used_paths(module, text)
            .iter()
            .filter_map(module_of)
            .collect::<BTreeSet<_>>();
        imports.insert(module, used.into_iter().filter(|other| other != module).collect());
    }
    let checked = imports.values().map(BTreeSet::len).sum();
    // Removes modules whose imports are all removed. Only circles remain.
    while let Some(free) = imports
        .iter()
        .find(|(_, used)| !used.iter().any(|m| imports.contains_key(m)))
    {
        let free = *free.0;
        imports.remove(free);
    }
    assert!(imports.is_empty(), "circular imports: {imports:#?}");
    checked
}
