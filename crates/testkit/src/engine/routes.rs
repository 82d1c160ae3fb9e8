//! The routes with which the mock engine describes itself: health, models, event sockets and metrics.

use std::sync::Arc;

use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::State;
use super::events::Log;
use super::generate::{generate, hang};
use crate::http::{Body, reply};

pub(super) async fn respond(state: Arc<Mutex<State>>, request: Request<Incoming>) -> Response<Body> {
    let path = request.uri().path();
    state.lock().paths.push(path.to_owned());
    if state.lock().stalled.contains(&path) {
        return hang(state).await;
    }
    if state.lock().sglang && path == "/health" {
        // A busy scheduler: no step ends within the time of a health check.
        return std::future::pending().await;
    }
    let description = state.lock().describe(path, request.headers());
    match description {
        Some(response) => response,
        None => generate(state, request).await,
    }
}

impl State {
    /// `None` for an inference request.
    fn describe(&self, path: &str, headers: &HeaderMap) -> Option<Response<Body>> {
        let not_found = reply(404, json!({"detail": "Not Found"}));
        let has_events = !self.logs.is_empty();
        Some(match path {
            _ if self.relay.is_some() => return None,
            _ if self.down => reply(503, "loading"),
            _ if !self.authorizes(path, headers) => reply(401, json!({"error": "Unauthorized"})),
            _ if self.missing.contains(&path) => not_found,
            "/health" | "/ping" => reply(if self.healthy { 200 } else { 503 }, ""),
            "/is_sleeping" | "/is_paused" | "/ready" => match self.paused {
                Some(true) if self.sglang => reply(503, ""),
                Some(paused) => reply(200, json!({ &path[1..]: paused })),
                None => not_found,
            },
            "/v1/models" => reply(200, self.model_list()),
            "/version" if self.sglang => not_found,
            "/weight_info" => not_found,
            "/version" => reply(200, json!({"version": "0.35.0"})),
            "/model_info" => reply(200, json!({"model_path": self.root})),
            "/metrics" => reply(200, self.metrics()),
            "/kv_event_sources" if has_events && !self.sglang => {
                let ranks = (self.options.first_rank..).zip(&self.logs);
                let sources = ranks.map(|(rank, log)| (rank.to_string(), self.events_config(log)));
                reply(200, sources.collect::<Value>())
            }
            "/server_info" | "/get_server_info" if has_events && self.sglang => reply(200, self.server_info()),
            "/tokenize" if self.tokenize.is_some() => reply(200, json!({"tokens": self.tokenize})),
            "/kv_event_sources" | "/server_info" | "/get_server_info" | "/tokenize" => not_found,
            // As in vLLM without `--enable-scale-out`.
            _ if path.ends_with("/render") => reply(403, "{}"),
            _ => return None,
        })
    }

    /// Whether a request has the engine's key. vLLM requires the key below these paths, SGLang for all but the health
    /// probes.
    fn authorizes(&self, path: &str, headers: &HeaderMap) -> bool {
        let Some(key) = &self.api_key else { return true };
        let below = |prefixes: [&str; 3]| prefixes.iter().any(|prefix| path.starts_with(prefix));
        let free = match self.sglang {
            true => below(["/health", "/ready", "/metrics"]),
            false => !below(["/v1", "/v2", "/inference"]),
        };
        let sent = headers.get("authorization");
        free || sent.is_some_and(|sent| *sent == format!("Bearer {key}"))
    }

    fn model_list(&self) -> Value {
        let owner = self.owner.unwrap_or(if self.sglang { "sglang" } else { "vllm" });
        let cards = self.models.iter().map(|(id, parent)| {
            let is_name = self.sglang || parent.is_some();
            let root = if is_name { Some(id) } else { self.root.as_ref() };
            json!({"id": id, "owned_by": owner, "parent": parent, "root": root, "max_model_len": self.max_model_len})
        });
        json!({"object": "list", "data": cards.collect::<Value>()})
    }

    fn events_config(&self, log: &Log) -> Value {
        let replay = self.options.replay.then(|| format!("tcp://*:{}", log.replay.port()));
        let live = format!("tcp://*:{}", log.live.port());
        json!({"publisher": "zmq", "endpoint": live, "replay_endpoint": replay, "topic": self.options.topic})
    }

    fn server_info(&self) -> Value {
        json!({
            "model_path": self.root, "page_size": self.options.block_size, "dp_size": self.options.ranks,
            "kv_events_config": self.events_config(&self.logs[0]).to_string(), "max_total_num_tokens": 4096,
            "version": "1.0.1", "revision": null, "weight_version": "default", "kv_cache_dtype": "auto",
            "max_running_requests": 32, "chunked_prefill_size": 2048,
            "disaggregation_mode": self.disaggregation_mode.unwrap_or("prefill"),
            "disaggregation_bootstrap_port": 8998, "internal_states": [{}],
        })
    }

    fn metrics(&self) -> String {
        let mut page = format!("process_start_time_seconds {}\n", self.start_time);
        let (model, running, waiting) = (&self.models[0].0, self.running, self.waiting);
        let (asleep, awake) = (u8::from(self.asleep), u8::from(!self.asleep));
        // An API server adds up the blocks of all ranks.
        let (block_size, blocks) = (self.options.block_size, 256 * self.options.ranks);
        for rank in 0..self.logs.len() {
            let (queries, hits, prompts) = (self.queries[rank], self.hits[rank], self.prompts[rank]);
            page += &if self.sglang {
                let labels = format!("{{model_name=\"{model}\",dp_rank=\"{rank}\"}}");
                format!(
                    "sglang:num_running_reqs{labels} {running}\nsglang:num_queue_reqs{labels} {waiting}\n\
                     sglang:token_usage{labels} 0.5\nsglang:prompt_tokens_total{labels} {queries}\n\
                     sglang:cached_tokens_total{labels} {hits}\n"
                )
            } else {
                let engine = format!("engine=\"{}\"", rank + self.options.first_rank);
                let labels = format!("{{{engine},model_name=\"{model}\"}}");
                format!(
                    "vllm:num_requests_running{labels} {running}\nvllm:num_requests_waiting{labels} {waiting}\n\
                     vllm:kv_cache_usage_perc{labels} 0.5\nvllm:num_preemptions_total{labels} 3\n\
                     vllm:prefix_cache_queries_total{labels} {queries}\nvllm:prefix_cache_hits_total{labels} {hits}\n\
                     vllm:time_to_first_token_seconds_count{labels} {prompts}\n\
                     vllm:engine_sleep_state{{{engine},sleep_state=\"awake\"}} {awake}\n\
                     vllm:engine_sleep_state{{{engine},sleep_state=\"discard_all\"}} {asleep}\n\
                     vllm:cache_config_info{{block_size=\"{block_size}\",{engine},num_gpu_blocks=\"{blocks}\"}} 1.0\n"
                )
            };
        }
        page
    }
}
