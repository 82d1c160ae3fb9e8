//! Tokenizes the prompts of request logs, with the model's tokenizer or the embedded tokenizer.

use std::cell::OnceCell;
use std::path::Path;

use cairn_replay::trace::PromptTokenizer;
use cairn_tokens::{ChatRequest, LoadError, LoadOptions, ModelTokens};
use serde_json::Value;

/// Tokens of the embedded tokenizer for each token of a model with a large vocabulary, measured with cl100k_base on prompts of agents.
const EMBEDDED_TOKENS: f64 = 1.85;

/// The tokenizer of a trace. The embedded tokenizer is loaded on first use.
pub(crate) struct TraceTokenizer {
    tokens: OnceCell<ModelTokens>,
    is_embedded: bool,
}

impl TraceTokenizer {
    /// Loads the tokenizer in `directory`; `None` selects the embedded tokenizer.
    pub(crate) fn new(directory: Option<&Path>) -> Result<Self, LoadError> {
        let tokens = directory
            .map(|directory| ModelTokens::load(directory, LoadOptions::default()))
            .transpose()?;
        Ok(Self {
            is_embedded: tokens.is_none(),
            tokens: tokens.map_or_else(OnceCell::new, OnceCell::from),
        })
    }

    fn tokens(&self) -> Result<&ModelTokens, String> {
        if let Some(tokens) = self.tokens.get() {
            return Ok(tokens);
        }
        let tokens = ModelTokens::embedded().map_err(|error| error.to_string())?;
        Ok(self.tokens.get_or_init(|| tokens))
    }
}

impl PromptTokenizer for TraceTokenizer {
    fn chat(&self, body: &Value) -> Result<Vec<u32>, String> {
        let request = ChatRequest::from_body(body).map_err(|error| error.to_string())?;
        let prompt = self
            .tokens()?
            .encode_chat(&request)
            .map_err(|error| error.to_string())?;
        Ok(prompt.ids)
    }

    fn text(&self, text: &str) -> Result<Vec<u32>, String> {
        self.tokens()?
            .encode_prompt(text, true)
            .map_err(|error| error.to_string())
    }

    fn tokens_per_model_token(&self) -> f64 {
        if self.is_embedded { EMBEDDED_TOKENS } else { 1.0 }
    }
}
