//! Prompts that a log contains as text. The tokens show which prefixes requests share.

use serde_json::Value;

use cairn_numbers::mix;

/// Converts prompts to tokens. Readers get the tokenizer from the caller, because tokenizers are files.
pub trait PromptTokenizer {
    /// Tokens of a `/v1/chat/completions` body; `messages` is set.
    fn chat(&self, body: &Value) -> Result<Vec<u32>, String>;

    /// Tokens of a text.
    fn text(&self, text: &str) -> Result<Vec<u32>, String>;

    /// How many of this tokenizer's tokens stand for one token of the model: 1 for the model's own tokenizer.
    fn tokens_per_model_token(&self) -> f64;
}

/// A prompt as found in a log.
#[derive(Clone, Debug)]
pub(super) enum Prompt<'a> {
    /// Body of a chat request, or an object with the same `messages`.
    Chat(&'a Value),
    /// A text.
    Text(&'a str),
    /// Token ids of the model.
    Tokens(Vec<u32>),
}

/// Returns an id for the content of each full block of a prompt. A block has `width` tokens, which can be a fraction.
pub(super) fn block_ids(tokens: &[u32], width: f64) -> impl Iterator<Item = u64> {
    let end_of = move |block: u32| (f64::from(block) * width).round() as usize;
    (0u32..).map_while(move |block| {
        let content = tokens.get(end_of(block)..end_of(block + 1))?;
        Some(content.iter().fold(0, |state, token| mix(state ^ u64::from(*token))))
    })
}
