//! Tests the formats of traces and logs, and the forms in which people save the files.

use cairn_testkit::damage;
mod assumptions;
mod damaged;
mod failures;
mod formats;
mod forms;
mod gateways;
mod lists;
mod models;
use cairn_testkit::heap;
mod public;
mod random;
mod repeats;
mod spans;
mod spreadsheets;
mod time_values;

use cairn_replay::trace::{PromptTokenizer, ReadOptions, TimeUnit, Trace, TraceError, read};
use serde_json::Value;

/// A tokenizer with one token for each word.
pub struct Words;

impl PromptTokenizer for Words {
    fn chat(&self, body: &Value) -> Result<Vec<u32>, String> {
        let messages = body["messages"].as_array().ok_or("no messages")?;
        let text = messages.iter().map(|message| {
            let content = message["content"].as_str().unwrap_or_default();
            format!("<{}> {content} ", message["role"].as_str().unwrap_or_default())
        });
        self.text(&text.collect::<String>())
    }

    fn text(&self, text: &str) -> Result<Vec<u32>, String> {
        let hash = |word: &str| {
            word.bytes()
                .fold(7u32, |sum, byte| sum.wrapping_mul(31) ^ u32::from(byte))
        };
        Ok(text.split_whitespace().map(hash).collect())
    }

    fn tokens_per_model_token(&self) -> f64 {
        1.0
    }
}

pub fn options() -> ReadOptions<'static> {
    ReadOptions {
        tokenizer: Some(&Words),
        ..ReadOptions::default()
    }
}

pub fn open(bytes: &[u8]) -> Result<Trace, TraceError> {
    read("trace", bytes, &options())
}

pub fn open_in(unit: TimeUnit, bytes: &[u8]) -> Trace {
    let options = ReadOptions {
        time_unit: Some(unit),
        ..options()
    };
    read("trace", bytes, &options).unwrap()
}

/// Arrival in ms, prompt tokens and output tokens of each request.
pub fn rows(trace: &Trace) -> Vec<(u64, u32, u32)> {
    trace
        .rows
        .iter()
        .map(|row| (row.at.0 / 1_000, row.input, row.output))
        .collect()
}

/// Rows of different formats, small enough to be damaged many times.
pub const SAMPLES: [&str; 12] = [
    formats::MOONCAKE,
    formats::AZURE_2023,
    formats::AZURE_2024,
    formats::BURST_GPT,
    formats::BURST_GPT_SESSIONS,
    formats::SHARE_GPT,
    formats::VLLM_PROMPTS,
    formats::OPENAI_LOG,
    formats::LITELLM_LOG,
    formats::VLLM_LOG,
    formats::DECISIONS,
    formats::CAIRN_LOG,
];
