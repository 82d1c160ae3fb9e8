//! Generates output text, which depends only on the prompt, so that every engine gives the same output for a prompt.

use std::sync::Arc;

use cairn_blocks::{BlockKey, Token, next_key};
use cairn_tokens::{EncodeError, ModelTokens};

/// Vocabulary of the output. Each word is tokenized once, with a leading space, so the text of the tokens is the text
/// of the words.
const WORDS: [&str; 48] = [
    "stone", "path", "river", "hill", "cloud", "morning", "signal", "lantern", "bridge", "valley", "harbour", "garden",
    "window", "letter", "engine", "market", "season", "shadow", "winter", "summer", "quiet", "bright", "narrow",
    "distant", "gentle", "early", "steady", "hidden", "open", "small", "follows", "carries", "meets", "crosses",
    "reaches", "leaves", "holds", "turns", "and", "then", "near", "under", "over", "beyond", "the", "a", "this",
    "each",
];
/// Words per sentence.
const SENTENCE_WORDS: usize = 11;

/// Generates output for one tokenizer.
pub(crate) struct TextGenerator {
    /// Token ids of each word with a leading space.
    words: Vec<Vec<Token>>,
    /// Token ids of each word without the space, for the first word of a chat response.
    first_words: Vec<Vec<Token>>,
    period: Vec<Token>,
    tokens_min: u32,
    tokens_max: u32,
}

/// Length limits and options of one output.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Maximum number of tokens.
    pub(crate) max_tokens: u32,
    /// Minimum number of tokens.
    pub(crate) min_tokens: u32,
    /// Generate until the maximum, as `ignore_eos` requests.
    pub(crate) ignore_eos: bool,
    /// Start without a space, as chat responses do. A text completion continues after the last word of the prompt.
    pub(crate) omit_leading_space: bool,
}

impl TextGenerator {
    /// Tokenizes the vocabulary. `tokens_min` and `tokens_max` bound the output length.
    pub(crate) fn new(tokens: &ModelTokens, tokens_min: u32, tokens_max: u32) -> Result<Self, EncodeError> {
        let encode = |text: &str| tokens.encode_prompt(text, false);
        Ok(Self {
            words: WORDS
                .iter()
                .map(|word| encode(&format!(" {word}")))
                .collect::<Result<_, _>>()?,
            first_words: WORDS.iter().map(|word| encode(word)).collect::<Result<_, _>>()?,
            period: encode(".")?,
            tokens_min,
            tokens_max,
        })
    }

    /// Returns the output for `prompt` and whether `limits` truncated the output. Different values of `choice` give
    /// different outputs.
    pub(crate) fn generate(&self, prompt: &[Token], choice: u32, limits: Limits) -> (Arc<[Token]>, bool) {
        let mut random = cairn_numbers::SplitMix(next_key(BlockKey(u64::from(choice)), prompt, &["answer"]).0);
        let mut draw = || random.draw();
        let spread = u64::from(self.tokens_max - self.tokens_min) + 1;
        let chosen = (u64::from(self.tokens_min) + draw() % spread).max(u64::from(limits.min_tokens));
        let len = if limits.ignore_eos {
            u64::from(limits.max_tokens)
        } else {
            chosen.min(u64::from(limits.max_tokens))
        };
        let mut out: Vec<Token> = Vec::with_capacity(len as usize + 8);
        let mut words = 0;
        while (out.len() as u64) < len {
            let list = if out.is_empty() && limits.omit_leading_space {
                &self.first_words
            } else {
                &self.words
            };
            out.extend_from_slice(&list[(draw() % list.len() as u64) as usize]);
            words += 1;
            if words % SENTENCE_WORDS == 0 {
                out.extend_from_slice(&self.period);
            }
        }
        out.truncate(len as usize);
        (out.into(), limits.ignore_eos || chosen > u64::from(limits.max_tokens))
    }
}
