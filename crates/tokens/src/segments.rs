//! Splits text into segments that can be encoded separately, so that the ids of the segments are exactly the ids of the
//! whole text.
//!
//! There are two kinds of split points. Each is used only if the tokenizer file shows that the split is exact:
//!
//! - Around added tokens, because tokenizers split these off before anything else.
//! - Before a space that follows a character other than white space. There, no alternative of the known pre-tokenizer
//!   patterns matches across the split, and no normalization combines characters.
//!
//! Where a segment ends depends only on the text from the segment's start on, so equal prefixes give equal segments.

use crate::Token;
use aho_corasick::{AhoCorasick, MatchKind};
use serde_json::Value;
use std::collections::HashSet;
use std::ops::Range;
use tokenizers::AddedToken;

/// Minimum segment size: a segment ends at the first space after this many bytes. With smaller segments, a cached
/// prefix costs more lookups (0.1 µs each). With larger segments, more text is encoded again after the point where two
/// prompts differ.
const SEGMENT_BYTES_MIN: usize = 512;

/// One segment of a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Segment<'a> {
    /// An added token.
    Token(Token),
    /// Text to encode.
    Text(&'a str),
}

/// How text may be split at added tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AddedTokenSplit {
    /// Not at all, because the flags of a token look beyond the token's text.
    Never,
    /// Before and after each token.
    Around,
    /// Only before each token. The token stays with the following text, because the token may strip that text's white
    /// space or prevent that text from counting as the start of the prompt.
    Before,
}

/// Splits text as one tokenizer allows.
#[derive(Debug)]
pub(crate) struct Splitter {
    split: AddedTokenSplit,
    at_spaces: bool,
    /// Whether each occurrence of an added token is that token, whatever surrounds it.
    has_fixed_tokens: bool,
    matcher: Option<AhoCorasick>,
    ids: Vec<Token>,
}

/// Pre-tokenizer patterns for which splitting before a space is exact: an alternative that starts with anything but
/// white space never matches a later space, and no alternative looks behind.
const SPACE_SAFE_PATTERNS: [&str; 4] = [
    // Llama 3
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
    // Qwen 2 and 3
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+",
    // o200k
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+(?i:'s|'t|'re|'ve|'m|'ll|'d)?|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*(?i:'s|'t|'re|'ve|'m|'ll|'d)?|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+",
    // tekken
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+",
];

impl Splitter {
    /// Determines the split points from a tokenizer file and the added tokens.
    pub fn new(file: &Value, added: &[(Token, AddedToken)]) -> Self {
        let split = added_token_split(file, added);
        let at_spaces = split == AddedTokenSplit::Around && spaces_are_safe(file);
        let matcher = AhoCorasick::builder()
            .match_kind(MatchKind::LeftmostLongest)
            .build(added.iter().map(|(_, token)| token.content.as_str()))
            .ok()
            .filter(|_| !added.is_empty());
        let split = if matcher.is_none() && !added.is_empty() {
            AddedTokenSplit::Never
        } else {
            split
        };
        Self {
            has_fixed_tokens: split == AddedTokenSplit::Around && !nest(added),
            split,
            at_spaces,
            matcher,
            ids: added.iter().map(|(id, _)| *id).collect(),
        }
    }

    /// Whether text can be split at all, which is needed to reuse cached segments.
    pub fn can_split(&self) -> bool {
        self.split != AddedTokenSplit::Never
    }

    /// Whether no [`Segment::Text`] contains an added token.
    pub fn removes_added_tokens(&self) -> bool {
        self.split == AddedTokenSplit::Around
    }

    /// The part of a text that has the same ids inside any longer text: from the first to the last added token.
    pub fn fixed_part(&self, text: &str) -> Option<Range<usize>> {
        let mut found = self.matcher.as_ref().filter(|_| self.has_fixed_tokens)?.find_iter(text);
        let first = found.next()?;
        Some(first.start()..found.last().unwrap_or(first).end())
    }

    /// Calls `each` for every segment in order, until a call fails or returns `false`. Returns whether all segments
    /// were processed.
    pub fn for_each_segment<'a, E>(
        &self,
        text: &'a str,
        mut each: impl FnMut(Segment<'a>) -> Result<bool, E>,
    ) -> Result<bool, E> {
        let mut from = 0;
        if self.split != AddedTokenSplit::Never {
            for found in self.matcher.iter().flat_map(|m| m.find_iter(text)) {
                if !self.split_at_spaces(&text[from..found.start()], &mut each)? {
                    return Ok(false);
                }
                from = found.start();
                if self.split == AddedTokenSplit::Around {
                    if !each(Segment::Token(self.ids[found.pattern().as_usize()]))? {
                        return Ok(false);
                    }
                    from = found.end();
                }
            }
        }
        self.split_at_spaces(&text[from..], &mut each)
    }

    fn split_at_spaces<'a, E>(
        &self,
        mut text: &'a str,
        each: &mut impl FnMut(Segment<'a>) -> Result<bool, E>,
    ) -> Result<bool, E> {
        while !text.is_empty() {
            let (segment, rest) = text.split_at(self.next_split(text).unwrap_or(text.len()));
            if !each(Segment::Text(segment))? {
                return Ok(false);
            }
            text = rest;
        }
        Ok(true)
    }

    /// Finds the first allowed split point at a space, after the minimum segment size.
    fn next_split(&self, text: &str) -> Option<usize> {
        if !self.at_spaces || text.len() <= SEGMENT_BYTES_MIN {
            return None;
        }
        memchr::memchr_iter(b' ', &text.as_bytes()[SEGMENT_BYTES_MIN..])
            .map(|at| at + SEGMENT_BYTES_MIN)
            .find(|at| is_safe_split(text, *at))
    }

    /// Cuts a text inside each special token, so that the parts are encoded like any other text. The cuts are at places
    /// where pre-tokenizers for the Harmony format split anyway: between `<|` and the name. `None` if a token has no
    /// such place.
    pub fn without_added_tokens<'a>(&self, text: &'a str) -> Option<Vec<&'a str>> {
        let mut parts = Vec::new();
        let mut from = 0;
        for found in self.matcher.iter().flat_map(|m| m.find_iter(text)) {
            if !text[found.range()].starts_with("<|") || found.len() == 2 {
                return None;
            }
            parts.push(&text[from..found.start() + 2]);
            from = found.start() + 2;
        }
        parts.push(&text[from..]);
        Some(parts)
    }

    /// Returns the length of the prefix of `text[..end]` whose ids don't depend on the text after `end`.
    pub fn safe_prefix(&self, text: &str, end: usize) -> usize {
        let mut safe = 0;
        if self.split == AddedTokenSplit::Never {
            return safe;
        }
        for found in self.matcher.iter().flat_map(|m| m.find_iter(text)) {
            if found.start() > end {
                break;
            }
            let boundary = if self.split == AddedTokenSplit::Around && found.end() <= end {
                found.end()
            } else {
                found.start()
            };
            safe = safe.max(boundary.min(end));
        }
        if self.at_spaces {
            let head = &text.as_bytes()[safe..end];
            let space = memchr::memrchr_iter(b' ', head)
                .map(|at| safe + at)
                .find(|at| *at > safe && is_safe_split(text, *at));
            safe = space.unwrap_or(safe);
        }
        safe
    }
}

/// Whether the space at byte `at` follows a character that is neither white space nor a control character.
fn is_safe_split(text: &str, at: usize) -> bool {
    text[..at]
        .chars()
        .next_back()
        .is_some_and(|c| !c.is_whitespace() && !c.is_control())
}

fn added_token_split(file: &Value, added: &[(Token, AddedToken)]) -> AddedTokenSplit {
    let normalizer = parts(&file["normalizer"], "normalizers");
    let plain_normalizers = ["NFC", "NFKC", "Prepend", "Replace"];
    if normalizer.iter().any(|n| !plain_normalizers.contains(&kind(n))) {
        return AddedTokenSplit::Never;
    }
    let pre_tokenizer = parts(&file["pre_tokenizer"], "pretokenizers");
    let plain_pre_tokenizers = ["ByteLevel", "Split", "Digits", "Metaspace"];
    if pre_tokenizer.iter().any(|p| !plain_pre_tokenizers.contains(&kind(p))) {
        return AddedTokenSplit::Never;
    }
    let tokens = || added.iter().map(|(_, token)| token);
    if tokens().any(|t| t.lstrip || t.single_word || t.content.is_empty()) {
        return AddedTokenSplit::Never;
    }
    let normalized = tokens().any(|t| t.normalized);
    if normalized && !normalizer.is_empty() || overlap(added) {
        return AddedTokenSplit::Never;
    }
    let first_matters = pre_tokenizer
        .iter()
        .any(|p| kind(p) == "Metaspace" && p["prepend_scheme"] == "first");
    if first_matters || tokens().any(|t| t.rstrip) {
        AddedTokenSplit::Before
    } else {
        AddedTokenSplit::Around
    }
}

/// Whether two occurrences of added tokens can overlap. The check includes tokens that the tokenizer matches in the
/// second pass, on normalized text, if these tokens can lie inside or around a token of the first pass.
fn overlap(added: &[(Token, AddedToken)]) -> bool {
    let boundaries = |s: &str| s.char_indices().map(|(at, _)| at).skip(1).collect::<Vec<_>>();
    let mut heads: HashSet<&str> = HashSet::new();
    for (_, token) in added {
        heads.extend(boundaries(&token.content).into_iter().map(|at| &token.content[..at]));
    }
    let crosses = |token: &AddedToken| {
        boundaries(&token.content)
            .into_iter()
            .any(|at| heads.contains(&token.content[at..]))
    };
    if added.iter().any(|(_, token)| crosses(token)) {
        return true;
    }
    let (second, first): (Vec<_>, Vec<_>) = added.iter().map(|(_, t)| t).partition(|t| t.normalized);
    if second.is_empty() || first.is_empty() {
        return false;
    }
    let inside = |inner: &[&AddedToken], outer: &[&AddedToken]| {
        let Ok(matcher) = AhoCorasick::new(inner.iter().map(|t| t.content.as_str())) else {
            return true;
        };
        outer.iter().any(|t| matcher.is_match(&t.content))
    };
    inside(&first, &second) || inside(&second, &first)
}

/// Whether an added token contains another one.
fn nest(added: &[(Token, AddedToken)]) -> bool {
    let mut contents = added.iter().map(|(_, token)| token.content.as_str());
    let Ok(matcher) = AhoCorasick::new(contents.clone()) else {
        return true;
    };
    contents.any(|content| matcher.find_overlapping_iter(content).count() > 1)
}

fn spaces_are_safe(file: &Value) -> bool {
    if parts(&file["normalizer"], "normalizers")
        .iter()
        .any(|n| kind(n) != "NFC")
    {
        return false;
    }
    let model = &file["model"];
    if model["type"].as_str().is_some_and(|t| t != "BPE") || model["dropout"].as_f64().is_some_and(|d| d > 0.0) {
        return false;
    }
    let byte_level = |p: &Value, regex: bool| {
        kind(p) == "ByteLevel" && p["add_prefix_space"] == false && p["use_regex"].as_bool().unwrap_or(true) == regex
    };
    match parts(&file["pre_tokenizer"], "pretokenizers").as_slice() {
        // GPT-2's built-in pattern
        [only] => byte_level(only, true),
        [split, bytes] => {
            let pattern = split["pattern"]["Regex"].as_str().unwrap_or_default();
            kind(split) == "Split"
                && split["behavior"] == "Isolated"
                && split["invert"].as_bool() != Some(true)
                && SPACE_SAFE_PATTERNS.contains(&pattern)
                && byte_level(bytes, false)
        }
        _ => false,
    }
}

/// Returns the steps of a possibly nested sequence; none for null.
fn parts<'v>(value: &'v Value, list: &str) -> Vec<&'v Value> {
    match value {
        Value::Null => Vec::new(),
        v if kind(v) == "Sequence" => v[list]
            .as_array()
            .into_iter()
            .flatten()
            .flat_map(|inner| parts(inner, list))
            .collect(),
        v => vec![v],
    }
}

fn kind(value: &Value) -> &str {
    value["type"].as_str().unwrap_or_default()
}
