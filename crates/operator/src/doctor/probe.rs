//! `--probe`: sends a short prompt twice to each engine rank. The second prompt must be served from the cache.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_agent::inspection::{BlockWatch, EngineClient, Events, Inspection};
use cairn_checks::{Check, Severity};
use cairn_cli::RandomPrompts;
use serde_json::{Value, json};

use super::finding::Findings;
use super::fleet::Fleet;

/// Longest wait for one response. A busy engine computes other prompts first.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Blocks in the prompt. Engines compute the last tokens of a cached prompt again.
const BLOCKS: u32 = 3;
/// Longest wait for the event about the prompt's first block.
const EVENT_TIMEOUT: Duration = Duration::from_secs(2);

/// The result of probing a rank.
pub struct Probe {
    /// How much of the second prompt was cached.
    pub cached: Cached,
    /// The engine's hash of the prompt's first block, if the event socket can be reached from here. All engines get the
    /// same prompt.
    pub first_hash: Option<u64>,
}

/// The second response.
pub enum Cached {
    /// Number of prompt tokens from the cache.
    Tokens(u64),
    /// The engine doesn't report cached tokens.
    Unreported,
    /// A request failed.
    Failed(String),
}

/// Probes all ranks of an engine, one after the other. The prompt is the same for all engines with this seed.
pub async fn run(client: &EngineClient, inspection: &Inspection, seed: u64) -> BTreeMap<u32, Probe> {
    let prompt = RandomPrompts::new(seed).next(inspection.block_size.max(16) * BLOCKS);
    let mut body = json!({"model": inspection.models.first(), "max_tokens": 1, "temperature": 0});
    let (path, field, input) = match inspection.dialect().accepts.token_prompts {
        false => (
            "/v1/chat/completions",
            "messages",
            json!([{"role": "user", "content": format!("{prompt:?}")}]),
        ),
        true => ("/v1/completions", "prompt", json!(prompt)),
    };
    body[field] = input;
    let mut probes = BTreeMap::new();
    let has_ranks = inspection.events.len() > 1;
    for (rank, events) in &inspection.events {
        let watch = match events {
            Events::At(at) => BlockWatch::start(at).await,
            Events::Off | Events::Unknown => None,
        };
        let cached = send_twice(client, path, &body, has_ranks.then_some(*rank)).await;
        let first_hash = match watch {
            Some(watch) => watch.first_hash(&prompt, EVENT_TIMEOUT).await,
            None => None,
        };
        probes.insert(*rank, Probe { cached, first_hash });
    }
    probes
}

/// Probes an engine with a pooling model. A reranker or classifier lacks the route, and isn't probed.
pub async fn embed(client: &EngineClient, inspection: &Inspection) -> BTreeMap<u32, Probe> {
    let body = json!({"model": inspection.models.first(), "input": "1"});
    let error = client.post(TIMEOUT, "/v1/embeddings", &body, None).await.err();
    let failure = error.filter(|error| !error.is_absent()).map(|error| Probe {
        cached: Cached::Failed(error.to_string()),
        first_hash: None,
    });
    failure.into_iter().map(|probe| (0, probe)).collect()
}

async fn send_twice(client: &EngineClient, path: &str, body: &Value, rank: Option<u32>) -> Cached {
    let mut last = Value::Null;
    for _ in 0..2 {
        match client.post(TIMEOUT, path, body, rank).await {
            Ok(reply) => last = reply,
            Err(error) => return Cached::Failed(error.to_string()),
        }
    }
    let tokens = last.pointer("/usage/prompt_tokens_details/cached_tokens");
    tokens
        .and_then(Value::as_u64)
        .map_or(Cached::Unreported, Cached::Tokens)
}

/// Reports ranks that failed, or didn't use the cache.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    for engine in &fleet.engines {
        for (rank, probe) in &engine.probes {
            let place = format!("{}#{rank}", engine.name);
            match (&probe.cached, engine.inspection.advice()) {
                (Cached::Failed(error), _) => findings.add(
                    Severity::Error,
                    Check::ProbeFailed,
                    place,
                    format!("the engine doesn't serve a short prompt ({error})"),
                    "see the engine's log",
                ),
                (Cached::Unreported, None) => {}
                (Cached::Tokens(0), None) => findings.add(
                    Severity::Warning,
                    Check::CacheUnused,
                    place,
                    "the server computed a prompt again that it had just served",
                    "enable prefix caching in the server",
                ),
                (Cached::Unreported, Some(advice)) => findings.add(
                    Severity::Warning,
                    Check::CacheReportOff,
                    place,
                    "the engine doesn't report cached tokens, so wrong predictions aren't noticed",
                    advice.cache_report,
                ),
                // Reported by the engine's settings already.
                (Cached::Tokens(0), _) if engine.inspection.prefix_caching == Some(false) => {}
                (Cached::Tokens(0), Some(advice)) => findings.add(
                    Severity::Warning,
                    Check::CacheUnused,
                    place,
                    "the engine computed a prompt again that it had just served",
                    format!(
                        "check that prefix caching is on and that the KV cache isn't full: {}, or fewer running requests",
                        advice.larger_cache
                    ),
                ),
                (Cached::Tokens(_), _) => {}
            }
        }
    }
}
