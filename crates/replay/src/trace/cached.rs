//! Cached tokens that a log counts apart from the other tokens of a prompt.

use super::names::plain;
use super::reading::Reading;

/// The names in Anthropic's API and in Amazon Bedrock for tokens that were read from the cache, and for tokens written
/// to the cache.
const APART: [&[&str]; 2] = [
    &["cachereadinputtokens", "cachereadinputtokencount"],
    &[
        "cachecreationinputtokens",
        "cachewriteinputtokens",
        "cachewriteinputtokencount",
    ],
];

/// The positions of the `names` that have to be added to the sibling field `input`. OpenAI's `prompt_tokens` includes
/// the cached tokens, and so does `input_tokens` next to other names.
pub(super) fn added<'a>(input: &str, names: impl Iterator<Item = &'a str> + Clone) -> Vec<usize> {
    if plain(input) != "inputtokens" {
        return Vec::new();
    }
    let position = |known: &&[&str]| names.clone().position(|name| known.contains(&plain(name).as_str()));
    APART.iter().filter_map(position).collect()
}

/// Whether a name suggests the cached part of a prompt.
pub(super) fn is_part_of_prompt(name: &str) -> bool {
    let name = plain(name);
    let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
    let counts_tokens = has(&["token"]) || ["read", "write", "cached"].iter().any(|end| name.ends_with(end));
    (counts_tokens && has(&["cached", "cacheread", "cachewrite", "cachecreation", "cachehit"]))
        || has(&["prefixlen", "prefixtokens"])
}

impl Reading<'_> {
    /// Notes that cached tokens were [`added`] to the field `input`.
    pub(super) fn note_added_tokens(&mut self, input: &str) {
        self.note(
            "cached tokens are added to the prompt tokens, because Anthropic's API counts them apart",
            || format!("if {input} includes them, name it with --field prompt-tokens"),
        );
    }

    /// Notes that the unused field `name` has more tokens than the whole prompt. The prompt's field can't include the
    /// cached tokens then.
    pub(super) fn note_missing_tokens(&mut self, line: usize, name: &str) {
        self.origin.lacks_cached_tokens = true;
        self.note(
            "a request has more cached tokens than prompt tokens, so its prompt was longer; add up all parts with --field prompt-tokens=NAME+NAME",
            || format!("line {line}, {}", name.chars().take(60).collect::<String>()),
        );
    }
}
