//! The folders of the crate have the order of the table in `lib.rs`, and each type has a unique name.

use std::collections::BTreeMap;
use std::path::Path;

const LIB: &str = include_str!("../../src/lib.rs");

/// The code of all files below `dir` without comments and tests, by path.
fn sources(dir: &Path, found: &mut BTreeMap<String, String>) {
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            sources(&path, found);
        } else if !path.ends_with("lib.rs") && !path.ends_with("tests.rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
            let name = path.strip_prefix("src").unwrap().to_str().unwrap();
            found.insert(name.to_owned(), Vec::from_iter(lines).join("\n"));
        }
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.filter(|word| !word.is_empty())
}

/// The first name of each path in `code` that begins with `crate::`, also within braces.
fn imported_names(code: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for rest in code.split("crate::").skip(1) {
        let (mut depth, mut begins_path) = (0, true);
        for part in rest.split_inclusive(['{', '}', ',']) {
            names.extend(words(part).next().filter(|_| begins_path));
            depth += i32::from(part.ends_with('{')) - i32::from(part.ends_with('}'));
            begins_path = depth == 1 && !part.ends_with('}');
            if depth <= 0 || !rest.starts_with('{') {
                break;
            }
        }
    }
    names
}

#[test]
fn folders_import_only_from_earlier_ones() {
    let rows = LIB.lines().filter_map(|line| line.strip_prefix("//! | `"));
    let order = Vec::from_iter(rows.filter_map(|row| words(row).next()));
    assert_eq!(order.len(), 10, "{order:?}");
    // Single files have no position, and come before all folders.
    let position = |module: &str| order.iter().position(|folder| *folder == module);
    let exports = LIB
        .split("\npub use ")
        .skip(1)
        .map(|rest| rest.split(';').next().unwrap());
    let module_of = |name| {
        let export = exports
            .clone()
            .find(|export| words(export).skip(1).any(|word| word == name));
        export
            .filter(|_| position(name).is_none())
            .and_then(|export| words(export).next())
            .unwrap_or(name)
    };
    let (mut files, mut checked) = (BTreeMap::new(), 0);
    sources(Path::new("src"), &mut files);
    for (file, code) in &files {
        for name in imported_names(code) {
            let (own, theirs) = (words(file).next().unwrap(), module_of(name));
            assert!(position(theirs) <= position(own), "{file} imports {name} from {theirs}");
            checked += 1;
        }
    }
    assert!(checked > 400, "{checked}");
}

#[test]
fn no_type_name_exists_twice() {
    let (mut files, mut types) = (BTreeMap::new(), BTreeMap::new());
    sources(Path::new("src"), &mut files);
    for (file, code) in &files {
        for line in code.lines().filter(|line| !line.starts_with(' ')) {
            let mut declaration = words(line).skip_while(|word| ["pub", "crate", "super"].contains(word));
            if let (Some("struct" | "enum" | "type" | "trait"), Some(name)) = (declaration.next(), declaration.next()) {
                assert_eq!(types.insert(name, file), None, "{name} is also in {file}");
            }
        }
    }
    assert!(types.len() > 150, "{types:?}");
}
