//! The fast encoder: `fastokens`, with a shortcut for tokenizers that split digits off first.

use super::private::Private;
use crate::Token;
use crate::segments::Splitter;
use fastokens::AddedTokenPolicy;
use serde_json::Value;
use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use tokenizers::Tokenizer;

/// `fastokens` adds each new word to a table of the thread, and doubles that table up to 140 MiB. A new word has at least two ids.
/// So the words of this many ids still fit into the first table of a vocabulary with 150,000 entries.
const IDS_PER_TABLE: usize = 480_000;

thread_local! {
    /// The ids that this thread has computed since its tables were new.
    static COMPUTED: Cell<usize> = const { Cell::new(0) };
}

/// Whether the words of a text may enter the library's tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Words {
    /// They may, and so later texts with these words are quicker.
    Shared,
    /// The text neither reads nor changes those tables.
    Private,
}

/// Encodes the segments of one splitter.
pub(super) struct Fast {
    tokenizer: fastokens::Tokenizer,
    private: Private,
    /// Which added tokens the encoder looks for in a segment.
    added: AddedTokenPolicy,
    /// Whether `tokenizer` lacks the file's first step, which makes each digit a piece of its own.
    splits_digits: bool,
}

impl Fast {
    /// An error says why the tokenizer file has no fast encoder.
    pub fn new(mut file: Value, splitter: &Splitter) -> Result<Self, String> {
        let splits_digits = splitter.removes_added_tokens() && take_digit_step(&mut file);
        let tokenizer = catch_unwind(AssertUnwindSafe(|| fastokens::Tokenizer::from_json(file)))
            .map_err(|_| "the fast encoder panicked while it was built".to_owned())?
            .map_err(|e| e.to_string())?;
        Ok(Self {
            private: Private::new(&tokenizer),
            tokenizer,
            added: match splitter.removes_added_tokens() {
                true => AddedTokenPolicy::None,
                false => AddedTokenPolicy::All,
            },
            splits_digits,
        })
    }

    /// Encodes a segment; `None` on failure.
    pub fn encode(&self, segment: &str, words: Words, reference: &Tokenizer) -> Option<Vec<Token>> {
        let encode_piece = |text: &str| match words {
            Words::Shared => self.tokenizer.encode_with_policy(text, false, self.added).ok(),
            Words::Private => self.private.encode(text, &self.tokenizer, reference),
        };
        let encode = || match self.splits_digits {
            true => self.encode_around_digits(segment, encode_piece),
            false => encode_piece(segment),
        };
        let ids = catch_unwind(AssertUnwindSafe(encode)).ok()??;
        if words == Words::Private {
            return Some(ids);
        }

        COMPUTED.set(COMPUTED.get() + ids.len());
        if COMPUTED.get() > IDS_PER_TABLE {
            COMPUTED.set(0);
            // The library has no other way to free the tables of a thread that goes on.
            fastokens::models::bpe::__bench_reset_thread_caches();
        }
        Some(ids)
    }

    fn encode_around_digits(
        &self,
        text: &str,
        encode_piece: impl Fn(&str) -> Option<Vec<Token>>,
    ) -> Option<Vec<Token>> {
        let mut ids = Vec::with_capacity(text.len() / 2);
        let mut from = 0;
        for (at, digit) in text.match_indices(char::is_numeric) {
            ids.extend(encode_piece(&text[from..at])?);
            // The tokenizer would make the same of an ASCII digit, in ten times as long.
            match self.tokenizer.token_to_id(digit).filter(|_| digit.is_ascii()) {
                Some(id) => ids.push(id),
                None => ids.extend(encode_piece(digit)?),
            }
            from = at + digit.len();
        }
        ids.extend(encode_piece(&text[from..])?);
        Some(ids)
    }
}

/// Removes a first step that splits each digit off, if only GPT-2's pattern follows. SmolLM and StarCoder have such files.
/// `fastokens` has a scanner for that pattern alone, and would otherwise run a regular expression at a tenth of the speed.
fn take_digit_step(file: &mut Value) -> bool {
    let Some([digits, bytes]) = file["pre_tokenizer"]["pretokenizers"].as_array().map(Vec::as_slice) else {
        return false;
    };
    let has_affix = |name: &str| file["model"][name].as_str().is_some_and(|affix| !affix.is_empty());
    let applies = file["normalizer"].is_null()
        && digits["type"] == "Digits"
        && digits["individual_digits"] == true
        && bytes["type"] == "ByteLevel"
        && bytes["add_prefix_space"] == false
        && !has_affix("end_of_word_suffix");
    if applies {
        file["pre_tokenizer"] = bytes.clone();
    }
    applies
}
