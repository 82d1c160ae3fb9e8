//! Requests for the engines' own model and tokenizer. No run shares a prefix with an earlier one, so no cache needs a reset.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use cairn_cli::RandomPrompts;
use cairn_net::http::Client;
use cairn_replay::trace::Trace;
use futures::{StreamExt, TryStreamExt, stream};
use http::Request;
use serde_json::Value;

use super::engine::Engine;
use crate::live::load::{self, Response};
use crate::live::text::Words;
use crate::live::traffic::{COMPLETIONS, Traffic};

/// Number of words that the engine tokenizes, and the minimum number of them that must be one token each.
const WORDS_TRIED: usize = 256;
const WORDS_MIN: usize = 32;
/// Concurrent requests for that.
const QUESTIONS_AT_ONCE: usize = 4;
/// Longest wait for a single request on idle engines. The first request may compile kernels.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(120);

/// Makes streamed completions with exact lengths.
pub struct Prompts {
    words: Words,
    /// The model's name as a JSON string.
    model: String,
    /// Numbers the salts. It begins at the clock's time, so it also differs from that of earlier commands.
    salts: AtomicU64,
    client: Client,
}

impl Prompts {
    /// Finds words that are one token each for this engine.
    pub async fn for_tokenizer_of(engine: &Engine) -> anyhow::Result<Self> {
        // Tokenizers treat the start of a text differently, so each word follows another.
        let base = engine.count_tokens("a").await?;
        let tried = Words::embedded()?.into_list().into_iter().take(WORDS_TRIED);
        let counts = stream::iter(tried).map(|word| async move {
            let tokens = engine.count_tokens(&format!("a{word}")).await?;
            anyhow::Ok((tokens == base + 1).then_some(word))
        });
        let words: Vec<Option<String>> = counts.buffered(QUESTIONS_AT_ONCE).try_collect().await?;
        let words = Vec::from_iter(words.into_iter().flatten());
        ensure!(
            words.len() >= WORDS_MIN,
            "only {} common English words are one token for {}, so no prompts of exact lengths can be made; use another model",
            words.len(),
            engine.model
        );
        Ok(Self::new(Words::of(words), &engine.model))
    }

    fn new(words: Words, model: &str) -> Self {
        Self {
            words,
            model: Value::from(model).to_string(),
            salts: AtomicU64::new(RandomPrompts::seed()),
            client: Client::plain(),
        }
    }

    /// A request whose prompt no engine has seen.
    pub fn unique(&self, prompt_tokens: u32, output_tokens: u32) -> Bytes {
        self.body(&self.words.text(self.salt(), 0..prompt_tokens), output_tokens)
    }

    /// Such a request with token ids instead of text, and one output token.
    pub fn unique_ids(&self, prompt_tokens: u32) -> Bytes {
        let ids = RandomPrompts::new(self.salt()).next(prompt_tokens);
        self.body_with(format_args!("{ids:?}"), 1)
    }

    /// Two requests with one new text.
    pub fn unique_twice(&self, prompt_tokens: u32, output_tokens: [u32; 2]) -> [Bytes; 2] {
        let text = self.words.text(self.salt(), 0..prompt_tokens);
        output_tokens.map(|tokens| self.body(&text, tokens))
    }

    /// The requests of one run. They share prefixes where the trace does.
    pub fn traffic(self: &Arc<Self>, trace: &Arc<Trace>) -> Traffic {
        let (prompts, source, salt) = (Arc::clone(self), Arc::clone(trace), self.salt());
        Traffic::new(Arc::clone(trace), COMPLETIONS, move |row| {
            let text = prompts.words.prompt(&source, row, 1.0, salt);
            prompts.body(&text, source.rows[row].output)
        })
    }

    /// Sends one request to an engine or a router.
    pub async fn send(&self, url: &str, body: Bytes) -> anyhow::Result<Response> {
        let request = Request::post(format!("{url}{COMPLETIONS}"));
        let response = load::send(&self.client, request, body, RESPONSE_TIME_MAX, || {}).await;
        response.with_context(|| format!("a request to {url} failed"))
    }

    fn salt(&self) -> u64 {
        cairn_numbers::mix(self.salts.fetch_add(1, Ordering::Relaxed))
    }

    /// Words need no escapes.
    fn body(&self, text: &str, output_tokens: u32) -> Bytes {
        self.body_with(format_args!("\"{text}\""), output_tokens)
    }

    /// `prompt` is JSON. The temperature stays the engine's: at 0, a model may repeat a token that has no text.
    fn body_with(&self, prompt: std::fmt::Arguments<'_>, output_tokens: u32) -> Bytes {
        let model = &self.model;
        Bytes::from(format!(
            "{{\"model\":{model},\"prompt\":{prompt},\"max_tokens\":{output_tokens},\"ignore_eos\":true,\"stream\":true,\
             \"stream_options\":{{\"include_usage\":true}}}}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use cairn_replay::trace::synthetic;

    use super::*;

    #[test]
    fn runs_share_prefixes_inside_but_not_with_each_other() {
        let words = Words::of(('a'..='z').map(|letter| format!(" {letter}")).collect());
        let prompts = Arc::new(Prompts::new(words, "a \"model\""));
        let trace = Arc::new(synthetic("system-prompts", 0).unwrap());
        let repeated = trace.oracle_tokens().iter().position(|tokens| *tokens > 500).unwrap();
        let texts = || {
            let traffic = prompts.traffic(&trace);
            Vec::from_iter((0..=repeated).map(|row| {
                let body: Value = serde_json::from_slice(&traffic.body(row)).unwrap();
                assert_eq!(body["model"], "a \"model\"");
                assert_eq!(body["max_tokens"], trace.rows[row].output);
                let text = body["prompt"].as_str().unwrap().to_owned();
                assert_eq!(text.len() as u32, 2 * trace.rows[row].input);
                text
            }))
        };

        let (first, second) = (texts(), texts());
        let shares = |texts: &[String], text: &str, bytes: usize| texts.iter().any(|own| own[..bytes] == text[..bytes]);
        assert!(shares(&second[..repeated], &second[repeated], 1_000));
        assert!(second.iter().all(|text| !shares(&first, text, 32)));
        assert_ne!(prompts.unique(16, 1), prompts.unique(16, 1));
    }
}
