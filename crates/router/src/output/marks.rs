//! Tells in one search whether JSON may have a fault or a usage. Most events have neither, and aren't parsed.

use std::sync::LazyLock;

use aho_corasick::AhoCorasick;

/// Inside a JSON string, the closing quote of each would follow a backslash.
const OF_FAULTS: [&str; 4] = ["\"error\"", "\"abort\"", "\"cancelled\"", "\"failed\""];
const OF_USAGE: [&str; 2] = ["\"usage\"", "\"meta_info\""];

static SEARCH: LazyLock<AhoCorasick> =
    LazyLock::new(|| AhoCorasick::new(OF_FAULTS.iter().chain(&OF_USAGE)).expect("six short patterns fit"));

/// What an event or a whole response may have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Marks {
    pub fault: bool,
    pub usage: bool,
}

impl Marks {
    /// A member that is null doesn't count. Engines write `"usage":null` into each chunk of a completion.
    pub(super) fn of(json: &[u8]) -> Self {
        let mut marks = Self::default();
        for found in SEARCH.find_iter(json) {
            let rest = &json[found.end()..];
            if rest.starts_with(b":null") || rest.starts_with(b": null") {
                continue;
            }
            if found.pattern().as_usize() < OF_FAULTS.len() {
                marks.fault = true;
            } else {
                marks.usage = true;
            }
        }
        marks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_members_and_quoted_words_are_no_marks() {
        for (json, fault, usage) in [
            (
                r#"{"error":null,"usage": null,"text":"\"error\" \"usage\":{}"}"#,
                false,
                false,
            ),
            (r#"{"usage":null,"finish_reason":"abort"}"#, true, false),
            (r#"{"error":null,"meta_info":{}}"#, false, true),
            (r#"{"status":"failed","usage":{}}"#, true, true),
        ] {
            assert_eq!(Marks::of(json.as_bytes()), Marks { fault, usage }, "{json}");
        }
    }
}
