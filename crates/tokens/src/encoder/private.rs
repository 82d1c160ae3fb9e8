//! Encodes a text without leaving its words in any table, so that nobody can find them later by the time that a text takes.
//!
//! `fastokens` remembers each word that it merges, for all callers, and can't forget one quickly. So here it only splits the text
//! into words. Most words are entries of the vocabulary. The reference encoder's model merges the others.

use crate::Token;
use fastokens::PreTokenizer;
use fastokens::pre_tokenized::PreTokenizedString;
use tokenizers::Model;

/// A thread's pre-tokenizer keeps its last text, and skips an equal start of the next one if that has this many bytes.
const REUSED_START_BYTES: usize = 4096;

/// What one vocabulary needs for that.
pub(super) struct Private {
    /// By id: whether the entry's text, as a word, has only this id. The merges can't build some entries.
    is_word: Box<[bool]>,
    /// Whether the pre-tokenizer leaves whole lines, as Gemma's does.
    has_long_words: bool,
}

impl Private {
    pub fn new(fast: &fastokens::Tokenizer) -> Self {
        let model = fast.model();
        let is_word = |id: Token| {
            let entry = model.id_to_token(id);
            entry.is_some_and(|entry| model.tokenize(entry).is_ok_and(|ids| ids == [id]))
        };
        Self {
            is_word: (0..).take(model.vocab_size()).map(is_word).collect(),
            has_long_words: !fast.pre_tokenizer().is_some_and(is_byte_level),
        }
    }

    /// `None` on failure.
    pub fn encode(
        &self,
        text: &str,
        fast: &fastokens::Tokenizer,
        reference: &tokenizers::Tokenizer,
    ) -> Option<Vec<Token>> {
        let mut ids = Vec::with_capacity(text.len() / 2);
        if text.is_empty() {
            return Some(ids);
        }
        let mut words = fast.build_pre_tokenized(text);
        if let Some(pre_tokenizer) = fast.pre_tokenizer() {
            pre_tokenizer.pre_tokenize(&mut words).ok()?;
            if words.buffer().len() >= REUSED_START_BYTES {
                pre_tokenizer
                    .pre_tokenize(&mut PreTokenizedString::from_text("a"))
                    .ok()?;
            }
        }

        let model = fast.model();
        let encode_word = |word: &str, ids: &mut Vec<Token>| {
            match model.token_to_id(word).filter(|id| self.is_word[*id as usize]) {
                Some(id) => ids.push(id),
                None => ids.extend(reference.get_model().tokenize(word).ok()?.iter().map(|token| token.id)),
            }
            Some(())
        };
        let bridges = model.bigram_bridge_table().filter(|_| self.has_long_words);
        for split in words.splits() {
            if let Some(id) = split.token_id {
                ids.push(id);
                continue;
            }
            let word = words.split_text(split);
            let mut from = 0;
            // No merge joins two bytes that no entry has next to each other.
            if let Some(bridges) = bridges {
                for (at, _) in word.char_indices().skip(1) {
                    if !bridges.is_bridgeable(word.as_bytes()[at - 1], word.as_bytes()[at]) {
                        encode_word(&word[from..at], &mut ids)?;
                        from = at;
                    }
                }
            }
            encode_word(&word[from..], &mut ids)?;
        }
        Some(ids)
    }
}

fn is_byte_level(step: &PreTokenizer) -> bool {
    match step {
        PreTokenizer::ByteLevel(_) => true,
        PreTokenizer::Sequence(steps) => steps.iter().any(is_byte_level),
        PreTokenizer::Split(_) | PreTokenizer::Digits(_) => false,
    }
}
