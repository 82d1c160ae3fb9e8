//! The client of the engine that is measured.

use std::time::{Duration, Instant};

use ::http::{Method, Request, StatusCode};
use anyhow::{Context, bail};
use bytes::Bytes;
use cairn_cli::{RandomPrompts, http, output};
use cairn_net::http::{Client, Limits};
use cairn_net::security::read_secret_to_send;
use serde_json::{Value, json};

use super::CalibrateArgs;

/// Largest accepted response.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

pub struct Engine {
    /// Most tokens of prompt and output, if the engine lists that.
    pub max_model_len: Option<u32>,
    client: Client,
    url: String,
    key: Option<String>,
    model: String,
    prompts: RandomPrompts,
    response_time_max: Duration,
}

/// The engine doesn't accept a request, for example because of the length.
#[derive(Debug)]
pub struct Rejection(String);

impl std::fmt::Display for Rejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Rejection {}

impl Engine {
    /// Reads the engine's model and context length.
    pub async fn connect(args: &CalibrateArgs, response_time_max: Duration) -> anyhow::Result<Self> {
        let url = http::base_url("--engine", &args.engine)?;
        let key = match &args.engine_api_key_file {
            Some(file) => {
                let key = read_secret_to_send(file)
                    .with_context(|| format!("--engine-api-key-file: cannot read {}", file.display()))?;
                Some(key)
            }
            None => None,
        };
        let access = http::Access {
            token: key.as_deref(),
            tls_ca_file: args.tls_ca_file.as_deref(),
            ..http::Access::default()
        };
        let list = match http::request_json(Method::GET, &format!("{url}/v1/models"), access, Bytes::new()).await {
            Ok(list) => list,
            Err(error) if args.model.is_some() => {
                output::note(format!("warning: cannot read the engine's models: {error:#}"));
                Value::Null
            }
            Err(error) if error.to_string().contains("returned 401") => {
                return Err(
                    error.context("the engine requires an API key, or another one; use --engine-api-key-file FILE")
                );
            }
            Err(error) => return Err(error),
        };
        let model = args.model.as_deref().or(list["data"][0]["id"].as_str());
        let model = model.context("the engine lists no model; set one with --model")?;
        Ok(Self {
            max_model_len: max_model_len(&list, model),
            client: http::client(&url, access)?,
            url: format!("{url}/v1/completions"),
            key,
            model: model.to_owned(),
            prompts: RandomPrompts::new(RandomPrompts::seed()),
            response_time_max,
        })
    }

    /// Sends a random prompt; returns the seconds from the request to each output token. An error may be a [`Rejection`].
    pub async fn complete(&self, prompt_tokens: u32, output_tokens: u32) -> anyhow::Result<Vec<f64>> {
        self.complete_prompt(&self.random_prompt(prompt_tokens), output_tokens)
            .await
    }

    /// Token ids that the engine hasn't seen.
    pub fn random_prompt(&self, tokens: u32) -> Vec<u32> {
        self.prompts.next(tokens)
    }

    /// Like [`Self::complete`], with the given prompt.
    pub async fn complete_prompt(&self, prompt: &[u32], output_tokens: u32) -> anyhow::Result<Vec<f64>> {
        let body = json!({
            "model": self.model, "prompt": prompt, "max_tokens": output_tokens, "min_tokens": output_tokens,
            "ignore_eos": true, "temperature": 0, "stream": true,
        });
        let mut request = Request::builder()
            .method(Method::POST)
            .uri(&self.url)
            .header("content-type", "application/json");
        if let Some(key) = &self.key {
            request = request.header("authorization", format!("Bearer {key}"));
        }
        let failed = || format!("the request to {} failed", self.url);
        let (time, bytes) = (self.response_time_max, RESPONSE_BYTES_MAX);
        let sending = self
            .client
            .send(request, body.to_string().into(), Limits { time, bytes });
        let sent = Instant::now();
        let mut response = sending.await.with_context(failed)?;
        let status = response.status;
        let (mut times, mut text, mut read) = (Vec::new(), Vec::new(), 0);
        while let Some(data) = response.chunk().await.with_context(failed)? {
            text.extend_from_slice(&data);
            let at = sent.elapsed().as_secs_f64();
            while let Some(end) = text[read..].iter().position(|byte| *byte == b'\n') {
                if text[read..read + end].starts_with(b"data: {") {
                    times.push(at);
                }
                read += end + 1;
            }
        }
        // SGLang rejects a streamed request with an event.
        let is_error_event = text.starts_with(b"data: {\"error\"");
        if status != StatusCode::OK || is_error_event {
            let message = format!(
                "{} returned {status}: {}",
                self.url,
                String::from_utf8_lossy(&text).trim()
            );
            if is_error_event || matches!(status, StatusCode::BAD_REQUEST | StatusCode::PAYLOAD_TOO_LARGE) {
                bail!(Rejection(message));
            }
            bail!(message);
        }
        // Some engines send the finish reason as a separate chunk.
        times.truncate(output_tokens as usize);
        Ok(times)
    }
}

/// The limit of a model in the response of `/v1/models`. An adapter has the base model's limit.
fn max_model_len(list: &Value, model: &str) -> Option<u32> {
    let entry = |id: &str| list["data"].as_array()?.iter().find(|entry| entry["id"] == id);
    let own = entry(model)?;
    let of_base = || entry(own["parent"].as_str()?)?["max_model_len"].as_u64();
    let tokens = own["max_model_len"].as_u64().or_else(of_base)?;
    Some(u32::try_from(tokens).unwrap_or(u32::MAX))
}
