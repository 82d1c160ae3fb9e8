//! The crate's modules have the order of the table in `lib.rs`, and no import cycles.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Reads the source files below `dir` without tests, by module path (`crate::body::edit`).
fn read_modules(dir: &Path, parent: &str, found: &mut BTreeMap<String, String>) {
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

#[test]
fn modules_import_only_from_earlier_ones() {
    let rows = include_str!("../../src/lib.rs").lines();
    let order = Vec::from_iter(rows.filter_map(|line| line.strip_prefix("//! | `")?.split('`').next()));
    let position = |path: &str| order.iter().position(|module| path.split("::").nth(1) == Some(module));
    let (mut code, mut checked) = (BTreeMap::new(), 0);
    read_modules(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), "crate", &mut code);
    for (module, text) in &code {
        assert!(position(module).is_some(), "the table in lib.rs lacks {module}");
        for path in used_paths(module, text) {
            assert!(position(&path) <= position(module), "{module} imports {path}");
            checked += usize::from(position(&path).is_some());
        }
    }
    assert!(checked > 700, "{checked}");
}

#[test]
fn modules_have_no_circular_imports() {
    let mut code = BTreeMap::new();
    read_modules(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src"), "crate", &mut code);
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
    assert!(imports.values().map(BTreeSet::len).sum::<usize>() > 100, "{imports:?}");
    // Removes modules whose imports are all removed. Only circles remain.
    while let Some(free) = imports
        .iter()
        .find(|(_, used)| !used.iter().any(|m| imports.contains_key(m)))
    {
        let free = *free.0;
        imports.remove(free);
    }
    assert!(imports.is_empty(), "circular imports: {imports:#?}");
}

#[test]
fn stages_have_the_names_of_the_documentation_and_dont_use_hyper() {
    let mut code = BTreeMap::new();
    read_modules(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("src/pipeline"),
        "",
        &mut code,
    );
    let page = include_str!("../../../../docs/architecture.md");
    for (module, text) in code {
        let stage = module.split("::").nth(1).unwrap();
        assert!(page.contains(&format!("| `{stage}` |")), "{stage}");
        assert!(!text.contains("hyper::"), "{module}");
    }
}
