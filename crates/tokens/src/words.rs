//! Finds words that are too long to encode. An encoder merges a word as a whole, with about 65 bytes of memory for each byte.

use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

/// Longest word in bytes. Chinese and minified text have no spaces, but their punctuation ends words.
const WORD_BYTES_MAX: usize = 64 << 10;

/// The characters that pre-tokenizers keep together.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Class {
    Letter,
    Digit,
    Space,
    Punctuation,
}

/// Whether a text has a run of one class that is longer than [`WORD_BYTES_MAX`].
pub(crate) fn has_huge_word(text: &str) -> bool {
    if text.len() <= WORD_BYTES_MAX {
        return false;
    }
    let (mut start, mut running) = (0, None);
    text.char_indices().any(|(at, character)| {
        if let Some(class) = class_of(character)
            && running.replace(class) != Some(class)
        {
            start = at;
        }
        at - start >= WORD_BYTES_MAX
    })
}

/// `None` for symbols and combining marks, which may continue any word.
fn class_of(character: char) -> Option<Class> {
    match character {
        // Some pre-tokenizers keep slashes together with line breaks.
        '/' => None,
        c if c.is_ascii_alphabetic() => Some(Class::Letter),
        c if !c.is_ascii() && c.general_category_group() == GeneralCategoryGroup::Letter => Some(Class::Letter),
        c if c.is_numeric() => Some(Class::Digit),
        c if c.is_whitespace() => Some(Class::Space),
        // ASCII, general punctuation, and that of Chinese and Japanese.
        '\0'..='\x7f' | '\u{2010}'..='\u{205e}' | '\u{3001}'..='\u{3020}' | '\u{ff01}'..='\u{ff65}' => {
            Some(Class::Punctuation)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unbroken_runs_are_huge() {
        let long = |piece: &str| has_huge_word(&format!("a b {}", piece.repeat(WORD_BYTES_MAX + 1)));
        for piece in ["acgt", "7", " \n", "-=", "e\u{301}", "\u{1f642}", "\u{4e2d}"] {
            assert!(long(piece), "{piece}");
        }
        // These are alphabetic or mixed, but one word to a pre-tokenizer.
        for piece in ["-\u{24b6}", "-\u{93e}", "\n/"] {
            assert!(long(piece), "{piece}");
        }
        for piece in [
            "word ",
            "aGk9",
            r#"{"a":1}"#,
            "\u{4e2d}\u{6587}\u{ff0c}",
            "\u{4e2d}\u{3002}",
        ] {
            assert!(!long(piece), "{piece}");
        }
        assert!(!has_huge_word(&format!("{} b", "a".repeat(WORD_BYTES_MAX))));
    }
}
