//! `cairn calibrate`: measures a running engine and fits the replay's default engine model to it.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use ::http::{Method, Request, StatusCode};
use anyhow::{Context, bail};
use bytes::Bytes;
use cairn_cli::http;
use cairn_cli::interrupt::Interrupt;
use cairn_cli::progress::Progress;
use cairn_cli::{RandomPrompts, output};
use cairn_net::http::{Client, Limits};
use cairn_net::security::read_text_file;
use cairn_replay::engine_model::Timing;
use cairn_replay::{Sample, fit};
use clap::Args;
use futures::future::try_join_all;
use serde_json::{Value, json};

use crate::inspect::block_on;
use crate::replay::output_file;

/// Prompt lengths in tokens whose prefill is timed. Each fits into one scheduler step under the default token budget.
const PREFILL_TOKENS: [u32; 5] = [128, 512, 1_024, 2_048, 4_096];
/// Decode batches that are timed: number of concurrent requests, and prompt tokens of each.
const DECODE_BATCHES: [(u32, u32); 5] = [(1, 64), (1, 2_048), (4, 64), (8, 64), (8, 1_024)];
/// Output tokens of each request of a decode batch.
const OUTPUT_TOKENS: u32 = 48;
/// Output tokens to ignore at both ends of a response, while some requests of the batch aren't decoding.
const EDGE_TOKENS: usize = 8;
/// Costs that explain a smaller share of the measured times get a warning.
const EXPLAINED_MIN: f64 = 0.5;
/// Longest wait for one response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);
/// Largest accepted response.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// Arguments of `cairn calibrate`.
#[derive(Args, Debug)]
pub struct CalibrateArgs {
    /// Base URL of the engine. It should serve no other requests meanwhile.
    #[arg(long, value_name = "URL")]
    engine: String,
    /// File with the engine's API key (its --api-key).
    #[arg(long, value_name = "FILE")]
    engine_api_key_file: Option<PathBuf>,
    /// PEM file with the CA certificate of an engine with TLS.
    #[arg(long, value_name = "FILE", env = "CAIRN_TLS_CA_FILE")]
    tls_ca_file: Option<PathBuf>,
    /// Model name in requests; by default the first that the engine lists.
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Longest prompt to send; lower it for engines with a smaller context window. Prompts of less than 1024
    /// tokens don't show the costs.
    #[arg(long, alias = "longest", value_name = "TOKENS", default_value_t = 4_096, value_parser = clap::value_parser!(u32).range(1_024..))]
    max_prompt_tokens: u32,
    /// Number of measurements of each prompt length and batch size.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    repeat: u32,
    /// Write the fitted costs to this file, for `cairn replay --timing`.
    #[arg(long, alias = "write", value_name = "FILE")]
    output: Option<PathBuf>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub fn run(args: CalibrateArgs) -> anyhow::Result<()> {
    if let Some(file) = &args.output {
        output_file::check("--output", file)?;
    }
    let interrupt = Interrupt::watch()?;
    let mut samples = Vec::new();
    if let Some(measured) = block_on(async { Ok(interrupt.or(measure(&args, &mut samples)).await) })? {
        measured?;
    }
    let fitted = match fit(&samples, Timing::llama_70b_8gpu()) {
        Err(_) if interrupt.is_requested() => bail!(
            "interrupted after {} measurements, which are too few to separate the costs; let it run longer",
            samples.len()
        ),
        fitted => fitted?,
    };
    if fitted.explained < EXPLAINED_MIN {
        output::note(format!(
            "warning: the fitted costs explain only {:.0} % of the measured times; check that the engine serves no other requests \
             and that the network to it is fast, then raise --repeat",
            fitted.explained * 100.0
        ));
    }
    if let Some(file) = args.output.as_ref().filter(|_| !interrupt.is_requested()) {
        std::fs::write(file, serde_json::to_string_pretty(&fitted.timing)?)
            .with_context(|| format!("cannot write {}", file.display()))?;
    }
    if args.json {
        output::line(serde_json::to_string(&fitted)?);
        return interrupt.check();
    }
    let mut rows = vec![vec!["cost".to_owned(), "seconds".to_owned()]];
    for (name, value) in serde_json::to_value(fitted.timing)?.as_object().into_iter().flatten() {
        let measured = ["host_load", "transfer", "shared_load"]
            .iter()
            .all(|other| !name.starts_with(other));
        if measured {
            rows.push(vec![name.clone(), format!("{:.3e}", value.as_f64().unwrap_or(0.0))]);
        }
    }
    rows.push(vec![
        "fixed cost per request".into(),
        format!("{:.3e}", fitted.request_overhead_s),
    ]);
    output::table(&rows);
    output::line(format!(
        "{} samples; the costs explain {:.0} % of the measured times, with a median error of {:.1} %. Loads from CPU memory and transfers between engines are not measured",
        fitted.samples,
        fitted.explained * 100.0,
        fitted.median_error * 100.0
    ));
    interrupt.check()
}

struct Engine {
    client: Client,
    url: String,
    key: Option<String>,
    model: String,
    prompts: RandomPrompts,
}

/// Adds the measurements to `samples` as soon as they are complete.
async fn measure(args: &CalibrateArgs, samples: &mut Vec<Sample>) -> anyhow::Result<()> {
    let url = http::base_url("--engine", &args.engine)?;
    let key = match &args.engine_api_key_file {
        Some(file) => {
            let text = read_text_file(file)
                .with_context(|| format!("--engine-api-key-file: cannot read {}", file.display()))?;
            Some(String::from_utf8_lossy(&text).trim().to_owned())
        }
        None => None,
    };
    let access = http::Access {
        token: key.as_deref(),
        tls_ca_file: args.tls_ca_file.as_deref(),
        ..http::Access::default()
    };
    let model = match &args.model {
        Some(model) => model.clone(),
        None => {
            let list = http::request_json(Method::GET, &format!("{url}/v1/models"), access, Bytes::new()).await;
            let list = list.map_err(|error| match error.to_string().contains("returned 401") {
                true => error.context("the engine requires an API key, or another one; use --engine-api-key-file FILE"),
                false => error,
            })?;
            let first = list.pointer("/data/0/id").and_then(Value::as_str);
            first
                .context("the engine lists no model; set one with --model")?
                .to_owned()
        }
    };
    let engine = Engine {
        client: http::client(&url, access)?,
        url: format!("{url}/v1/completions"),
        key,
        model,
        prompts: RandomPrompts::new(RandomPrompts::seed()),
    };
    // Warm-up: the first requests of an engine include one-time initialization.
    for _ in 0..2 {
        engine.complete(64, 2).await?;
    }
    let prefills = PREFILL_TOKENS
        .into_iter()
        .filter(|tokens| *tokens <= args.max_prompt_tokens);
    let batches = DECODE_BATCHES
        .into_iter()
        .filter(|(_, tokens)| *tokens <= args.max_prompt_tokens);
    let each = prefills.clone().count() + batches.clone().count();
    let progress = Progress::new("measuring", each as u64 * u64::from(args.repeat));
    for _ in 0..args.repeat {
        for tokens in prefills.clone() {
            let seconds = engine.complete(tokens, 1).await?.first().copied().unwrap_or(0.0);
            samples.push(Sample::Prefill { tokens, seconds });
            progress.add(1);
        }
        for (sequences, tokens) in batches.clone() {
            let responses = (0..sequences).map(|_| engine.complete(tokens, OUTPUT_TOKENS));
            let seconds = median_token_interval(&try_join_all(responses).await?)?;
            let context = u64::from(sequences) * u64::from(tokens + OUTPUT_TOKENS / 2);
            samples.push(Sample::Decode {
                sequences,
                context,
                seconds,
            });
            progress.add(1);
        }
    }
    Ok(())
}

/// Median seconds between two output tokens, over the time in which all requests were decoding. `token_times` has the arrival
/// times of each request's tokens.
fn median_token_interval(token_times: &[Vec<f64>]) -> anyhow::Result<f64> {
    let start = token_times
        .iter()
        .filter_map(|times| times.get(EDGE_TOKENS))
        .copied()
        .fold(0.0, f64::max);
    let end = token_times.iter().map(|times| {
        times
            .get(times.len().saturating_sub(EDGE_TOKENS))
            .copied()
            .unwrap_or(0.0)
    });
    let end = end.fold(f64::INFINITY, f64::min);
    let mut gaps: Vec<f64> = token_times
        .iter()
        .flat_map(|times| {
            times
                .windows(2)
                .filter(|pair| pair[0] >= start && pair[1] <= end)
                .map(|pair| pair[1] - pair[0])
        })
        .filter(|gap| *gap > 0.0)
        .collect();
    gaps.sort_by(f64::total_cmp);
    let median = gaps.get(gaps.len() / 2).copied();
    median
        .context("the engine's responses are too short to measure decoding; check that it supports ignore_eos and prompts of token ids")
}

impl Engine {
    /// Sends a random prompt; returns the seconds from the request to each output token.
    async fn complete(&self, prompt_tokens: u32, output_tokens: u32) -> anyhow::Result<Vec<f64>> {
        let body = json!({
            "model": self.model, "prompt": self.prompts.next(prompt_tokens), "max_tokens": output_tokens, "min_tokens": output_tokens,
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
        let (time, bytes) = (RESPONSE_TIMEOUT, RESPONSE_BYTES_MAX);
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
        if status != StatusCode::OK {
            bail!(
                "{} returned {status}: {}",
                self.url,
                String::from_utf8_lossy(&text).trim()
            );
        }
        // Some engines send the finish reason as a chunk of its own.
        times.truncate(output_tokens as usize);
        Ok(times)
    }
}
