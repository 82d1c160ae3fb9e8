//! Prompt texts for traces that only show which blocks prompts share: equal blocks get equal text.

use std::ops::Range;

use anyhow::Context;
use bytes::Bytes;
use cairn_replay::trace::Trace;
use cairn_tokens::ModelTokens;
use serde_json::json;

use super::prompts::{block, content};
use crate::router::MODEL;

/// Tokens that the chat template adds to a prompt, at most.
const TEMPLATE_TOKENS: u32 = 64;

/// Words that are one token each for the engines' tokenizer, so that a prompt has as many words as tokens.
pub struct Words(Vec<String>);

impl Words {
    /// The lower-case words of the embedded tokenizer, which the simulated engines use.
    pub fn embedded() -> anyhow::Result<Self> {
        let tokens = ModelTokens::embedded().context("cannot load the embedded tokenizer")?;
        let mut words = Vec::new();
        for id in 0..tokens.vocab_size() as u32 {
            let Ok(text) = tokens.decode(&[id], true) else { continue };
            let is_word = text.len() > 3 && text.starts_with(' ') && text[1..].bytes().all(|b| b.is_ascii_lowercase());
            if is_word && tokens.encode_prompt(&text, false)? == [id] {
                words.push(text);
            }
        }
        Ok(Self(words))
    }

    /// These words, of which there is at least one. Each begins with its space.
    pub fn of(words: Vec<String>) -> Self {
        Self(words)
    }

    /// The words, the most common first.
    pub fn into_list(self) -> Vec<String> {
        self.0
    }

    /// The request `index` as a streamed chat. The prompt is `factor` times as long as recorded, the output `speed`
    /// times shorter.
    pub fn chat(&self, trace: &Trace, index: usize, factor: f64, speed: f64, is_streamed: bool) -> Bytes {
        let mut body = json!({
            "model": MODEL,
            "messages": [{"role": "user", "content": self.prompt(trace, index, factor, 0)}],
            "max_tokens": scaled(trace.rows[index].output, 1.0 / speed),
            "stream": is_streamed,
        });
        if is_streamed {
            body["stream_options"] = json!({"include_usage": true});
        }
        body.to_string().into()
    }

    /// The prompt of the request `index`, with all lengths multiplied by `factor`. Each `salt` gives other texts.
    pub fn prompt(&self, trace: &Trace, index: usize, factor: f64, salt: u64) -> String {
        let row = &trace.rows[index];
        let mut path = Vec::new();
        trace.chains.path(row.last, &mut path);
        let mut text = String::new();
        for at in 0..scaled(row.input, factor) {
            let recorded = (f64::from(at) / factor) as u32;
            text.push_str(self.word(block(trace, &path, index, recorded) ^ salt, at));
        }
        text
    }

    /// The words at these positions of the endless text that `id` stands for.
    pub fn text(&self, id: u64, positions: Range<u32>) -> String {
        positions.map(|at| self.word(id, at)).collect()
    }

    fn word(&self, id: u64, at: u32) -> &str {
        &self.0[(content(id, at) % self.0.len() as u64) as usize]
    }
}

/// Prompt and output tokens of the longest request that [`Words::chat`] makes of a trace.
pub fn longest(trace: &Trace, factor: f64, speed: f64) -> u32 {
    let rows = trace.rows.iter();
    let lengths = rows.map(|row| scaled(row.input, factor).saturating_add(scaled(row.output, 1.0 / speed)));
    lengths.max().unwrap_or_default().saturating_add(TEMPLATE_TOKENS)
}

/// A length of the trace multiplied by `factor`; at least one token.
pub fn scaled(tokens: u32, factor: f64) -> u32 {
    (f64::from(tokens) * factor).round().max(1.0) as u32
}

#[cfg(test)]
mod tests {
    use cairn_replay::trace::synthetic;

    use super::*;

    #[test]
    fn prompts_share_text_where_the_trace_shares_blocks() {
        let words = Words::embedded().unwrap();
        let tokens = ModelTokens::embedded().unwrap();
        assert!(words.0.len() > 500, "{}", words.0.len());
        let trace = synthetic("system-prompts", 0).unwrap();
        let path = |index: usize| {
            let mut path = Vec::new();
            trace.chains.path(trace.rows[index].last, &mut path);
            path
        };
        for factor in [0.07, 1.0, 2.75] {
            let encode = |index| {
                tokens
                    .encode_prompt(&words.prompt(&trace, index, factor, 0), false)
                    .unwrap()
            };
            for (a, b) in [(0, 1), (0, 7), (3, 20), (5, 40)] {
                let (left, right) = (encode(a), encode(b));
                assert_eq!(left.len() as u32, scaled(trace.rows[a].input, factor));
                let blocks = path(a).iter().zip(path(b)).take_while(|(x, y)| **x == *y).count();
                let expected = f64::from(blocks as u32 * trace.block) * factor;
                let shared = left.iter().zip(&right).take_while(|(x, y)| x == y).count() as f64;
                // Two words after the shared part are equal by chance now and then.
                assert!(
                    shared >= expected.floor() && shared <= expected + 3.0,
                    "{shared} {expected}"
                );
            }
        }
    }
}
