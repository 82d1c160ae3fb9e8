//! Tests that the router asks what an API can do, or matches all endpoints by name. The compiler can't make a further API
//! answer a comparison, or a `match` with `_`.

use std::path::Path;

use crate::unit_tests::rust_files;

/// The types whose variants stand for APIs.
const TYPES: [&str; 2] = ["Endpoint::", "Conversation::"];

/// The part of `before` that belongs to the expression or pattern at its end.
fn statement_of(before: &str) -> &str {
    let ends = [";", "{", "}", "=>", "&&", "||"].map(|end| before.rfind(end).map_or(0, |at| at + end.len()));
    &before[ends.into_iter().max().unwrap()..]
}

/// Whether the `match` that goes on in `after` has an arm `_`.
fn has_wildcard(after: &str) -> bool {
    let mut depth = 0;
    for (at, character) in after.char_indices() {
        match character {
            '{' => depth += 1,
            '}' if depth == 0 => return false,
            '}' => depth -= 1,
            '_' if depth == 0 && after[..at].ends_with(' ') && after[at..].starts_with("_ =>") => return true,
            _ => {}
        }
    }
    false
}

/// Whether a variant decides something that a further variant would pass. `after` begins with the variant's name.
fn is_compared(before: &str, after: &str) -> bool {
    let statement = statement_of(before);
    let name = after.split(|c: char| !c.is_alphanumeric()).next().unwrap();
    if name.is_empty() {
        return statement.trim() == "use";
    }
    if name == "Other" || !name.starts_with(char::is_uppercase) {
        return false;
    }

    let rest = after[name.len()..].trim_start_matches(|c: char| c == ')' || c.is_whitespace());
    let is_operand = ["==", "!="]
        .iter()
        .any(|sign| statement.contains(sign) || rest.starts_with(sign));
    let is_pattern = statement.contains("matches!(") || (statement.contains("let ") && !statement.contains(" = "));
    let is_arm = ["=>", "| ", "if "].iter().any(|start| rest.starts_with(start));
    is_operand || is_pattern || (is_arm && has_wildcard(rest))
}

/// The numbers of the lines with such a decision.
fn comparisons(code: &str) -> Vec<usize> {
    let names = TYPES.iter().flat_map(|name| code.match_indices(name));
    names
        .filter(|(at, name)| is_compared(&code[..*at], &code[at + name.len()..]))
        .map(|(at, _)| code[..at].matches('\n').count() + 1)
        .collect()
}

#[test]
fn each_way_to_compare_is_found() {
    for code in [
        "if endpoint == Endpoint::Chat {",
        "let is_chat = head.endpoint != Some(Endpoint::Chat);",
        "if Endpoint::Chat == endpoint {",
        "matches!(\n endpoint,\n Endpoint::Other | Endpoint::Tokens\n)",
        "let (Some(chat), Endpoint::Messages) = (chat, endpoint) else {",
        "match format { Conversation::Messages => { 1 } _ => 2 }",
        "use Endpoint::{Chat, Other};",
    ] {
        assert_eq!(comparisons(code).len(), 1, "{code}");
    }
    for code in [
        "if endpoint == Endpoint::Other {",
        "let probe = Probe::plain(Endpoint::Chat);",
        "match endpoint { Endpoint::Chat => match a { _ => 1 }, Endpoint::Other => 2 }",
    ] {
        assert!(comparisons(code).is_empty(), "{code}");
    }
}

#[test]
fn only_the_module_api_compares_endpoints() {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../router/src");
    let files = rust_files(&source);
    assert!(files.len() > 100, "the search finds too few files");

    let mut found = Vec::new();
    for file in files {
        let path = file.strip_prefix(&source).unwrap().to_str().unwrap();
        if path == "api.rs" || path.starts_with("api/") || path.ends_with("/tests.rs") {
            continue;
        }
        let text = std::fs::read_to_string(&file).unwrap();
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        found.extend(comparisons(code).into_iter().map(|line| format!("{path}:{line}")));
    }
    assert!(
        found.is_empty(),
        "add a field to `Api`, or write a `match` without `_`: {found:#?}"
    );
}
