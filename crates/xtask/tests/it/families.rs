//! Tests that code asks what an engine can do, and never which family it belongs to. The compiler can't make a new family
//! answer such a comparison.

use std::path::Path;

use crate::unit_tests::rust_files;

/// The only places that may name a family, as the beginnings of their paths.
const HOMES: [&str; 3] = [
    "index/src/engine_type.rs",
    "index/src/description/text.rs",
    "facts/src/dialects",
];

/// Whether a line has a variant of `EngineType`, or imports some. Constants and functions are allowed.
fn names_a_family(line: &str) -> bool {
    line.split("EngineType::").skip(1).any(|rest| match rest.as_bytes() {
        [b'{' | b'*', ..] => true,
        [first, second, ..] => first.is_ascii_uppercase() && second.is_ascii_lowercase(),
        _ => false,
    })
}

#[test]
fn only_dialects_name_a_family() {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let (mut at_home, mut elsewhere) = (0, Vec::new());
    for file in rust_files(crates) {
        let path = file.strip_prefix(crates).unwrap().to_str().unwrap();
        if path.contains("/tests/") || path.ends_with("/tests.rs") {
            continue;
        }
        let text = std::fs::read_to_string(&file).unwrap();
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        for (number, _) in (1..).zip(code.lines()).filter(|(_, line)| names_a_family(line)) {
            match HOMES.iter().any(|home| path.starts_with(home)) {
                true => at_home += 1,
                false => elsewhere.push(format!("{path}:{number}")),
            }
        }
    }
    assert!(at_home > 0, "the search finds nothing");
    assert!(
        elsewhere.is_empty(),
        "add a field to `cairn_facts::Dialect` instead: {elsewhere:#?}"
    );
}
