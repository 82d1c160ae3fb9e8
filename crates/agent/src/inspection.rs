//! An engine's settings as its HTTP API reports them, for tools that check engines from outside.

mod block_watch;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cairn_index::EngineType;
use serde_json::Value;

use crate::config::{ConfigError, EngineConfig, EngineTypeConfig, EventsConfig};
use crate::discovery::{DiscoveryError, EventSource, discover, server_argument, server_info};
use crate::engine::reject_link_local;
use crate::engine_http::{EngineHttp, EngineHttpError};
use crate::prometheus_text::{Reader, Sample};

pub use block_watch::BlockWatch;

/// A metric that the agent or the cost report needs, under its current and older names.
type Names = &'static [&'static str];

/// Load and cache use of vLLM.
const VLLM_METRICS: [Names; 5] = [
    &["vllm:num_requests_running"],
    &["vllm:num_requests_waiting"],
    &["vllm:kv_cache_usage_perc", "vllm:gpu_cache_usage_perc"],
    &["vllm:prefix_cache_queries_total", "vllm:gpu_prefix_cache_queries_total"],
    &["vllm:prefix_cache_hits_total", "vllm:gpu_prefix_cache_hits_total"],
];
/// Has the cache settings as labels.
const VLLM_CACHE_CONFIG: &str = "vllm:cache_config_info";

/// Why an engine can't be inspected.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// The URL or another setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A file of the engine's settings can't be used, or a request failed.
    #[error(transparent)]
    Http(#[from] EngineHttpError),
    /// The engine doesn't say what it is.
    #[error(transparent)]
    Discovery(#[from] DiscoveryError),
}

/// The event sockets of one rank, as the engine reports them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventSockets {
    /// Endpoint on which the engine publishes.
    pub endpoint: String,
    /// Endpoint of the replay socket; `None` if lost events can't be replayed.
    pub replay: Option<String>,
    /// Topic of its messages.
    pub topic: String,
}

/// Whether a rank publishes KV events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Events {
    /// At these sockets.
    At(EventSockets),
    /// It doesn't.
    Off,
    /// This version of the engine doesn't report it.
    Unknown,
}

/// The settings that an engine reports.
#[derive(Clone, Debug)]
pub struct Inspection {
    /// Whether it is vLLM or SGLang.
    pub engine_type: EngineType,
    /// Version, such as `0.32.0`.
    pub version: Option<String>,
    /// Names of the base model.
    pub models: Vec<String>,
    /// Block (or page) size in tokens.
    pub block_size: u32,
    /// KV events by data-parallel rank, as requests number the ranks.
    pub events: BTreeMap<u32, Events>,
    /// Whether requests reuse cached prefixes.
    pub prefix_caching: Option<bool>,
    /// Algorithm of the block hashes.
    pub hash_algorithm: Option<String>,
    /// Metrics that the agent needs and the engine lacks.
    pub missing_metrics: Vec<&'static str>,
    /// `config_warnings` of a simulated engine; null for others.
    pub config_warnings: Value,
    /// The `date` header of the last response.
    pub date: Option<String>,
}

/// Client for one engine.
pub struct EngineClient {
    http: EngineHttp,
    config: EngineConfig,
}

impl EngineClient {
    /// Makes a client for an engine with these settings. The type is detected, and the event sockets are those that the engine
    /// reports.
    ///
    /// # Errors
    /// When a setting or a file is invalid.
    pub fn new(config: &EngineConfig) -> Result<Self, InspectError> {
        config.validate("engine")?;
        let http = EngineHttp::new(&config.url, config.api_key_file.as_deref(), config.ca_file.as_deref())?;
        let config = EngineConfig {
            kind: EngineTypeConfig::Auto,
            events: EventsConfig::Auto,
            engine_block_size: None,
            ..config.clone()
        };
        Ok(Self { http, config })
    }

    /// Reads the engine's settings. Sends no prompt.
    ///
    /// # Errors
    /// When the engine doesn't respond as expected.
    pub async fn inspect(&self) -> Result<Inspection, InspectError> {
        reject_link_local(&self.http, &self.config).await?;
        let facts = discover(&self.http, &self.config).await?;
        let first_rank = facts.first_rank();
        let mut inspection = Inspection {
            engine_type: facts.engine_type,
            version: None,
            models: facts.models,
            block_size: facts.block_size,
            events: facts
                .events
                .into_iter()
                .map(|(rank, source)| (rank - first_rank, source.map_or(Events::Off, Events::from)))
                .collect(),
            prefix_caching: None,
            hash_algorithm: None,
            missing_metrics: Vec::new(),
            config_warnings: self.http.json("/version").await.unwrap_or_default()["config_warnings"].clone(),
            date: None,
        };
        match inspection.engine_type {
            EngineType::Vllm => self.inspect_vllm(&mut inspection).await?,
            EngineType::Sglang => self.inspect_sglang(&mut inspection).await?,
        }
        // Last, so that it is current.
        inspection.date = self.http.date("/v1/models").await?;
        Ok(inspection)
    }

    async fn inspect_vllm(&self, inspection: &mut Inspection) -> Result<(), EngineHttpError> {
        let version = optional(self.http.json("/version").await)?;
        inspection.version = version.and_then(|reply| Some(reply.get("version")?.as_str()?.to_owned()));
        if optional(self.http.json("/kv_event_sources").await)?.is_none() {
            for events in inspection.events.values_mut() {
                *events = Events::Unknown;
            }
        }
        let names: Vec<&str> = VLLM_METRICS
            .iter()
            .copied()
            .flatten()
            .copied()
            .chain([VLLM_CACHE_CONFIG])
            .collect();
        let mut seen = BTreeSet::new();
        let mut read = |sample: Sample| {
            if sample.name == VLLM_CACHE_CONFIG {
                let label = |name: &str| sample.label(name).map(str::to_owned);
                inspection.prefix_caching = label("enable_prefix_caching").map(|value| value == "True");
                inspection.hash_algorithm = label("prefix_caching_hash_algo");
            }
            seen.insert(sample.name);
        };
        let mut reader = Reader::new(&names);
        let page = self
            .http
            .page("/metrics", &mut |chunk| reader.push(chunk, &mut read))
            .await;
        reader.finish(&mut read);
        optional(page)?;
        inspection.missing_metrics = VLLM_METRICS
            .iter()
            .filter(|names| !names.iter().any(|name| seen.contains(*name)))
            .map(|names| names[0])
            .collect();
        Ok(())
    }

    async fn inspect_sglang(&self, inspection: &mut Inspection) -> Result<(), EngineHttpError> {
        let info = server_info(&self.http).await?;
        inspection.version = server_argument(&info, "version")
            .and_then(Value::as_str)
            .map(str::to_owned);
        inspection.prefix_caching = server_argument(&info, "disable_radix_cache")
            .and_then(Value::as_bool)
            .map(|disabled| !disabled);
        // Its metrics appear with the first request, so only the page shows whether they are on.
        if optional(self.http.page("/metrics", &mut |_| ()).await)?.is_none() {
            inspection.missing_metrics = vec!["sglang:num_running_reqs", "sglang:num_queue_reqs", "sglang:token_usage"];
        }
        Ok(())
    }

    /// Posts a JSON document and returns the JSON response. `rank` is the data-parallel rank that has to serve the request.
    ///
    /// # Errors
    /// When the request fails. [`EngineHttpError::is_absent`] is true if the engine lacks the path.
    pub async fn post(
        &self,
        limit: Duration,
        path: &str,
        body: &Value,
        rank: Option<u32>,
    ) -> Result<Value, EngineHttpError> {
        self.http.post(limit, path, body, rank).await
    }
}

impl From<EventSource> for Events {
    fn from(source: EventSource) -> Self {
        Self::At(EventSockets {
            endpoint: source.endpoint.to_string(),
            replay: source.replay.map(|replay| replay.to_string()),
            topic: source.topic,
        })
    }
}

/// `None` if the engine lacks the path.
fn optional<T>(reply: Result<T, EngineHttpError>) -> Result<Option<T>, EngineHttpError> {
    match reply {
        Ok(reply) => Ok(Some(reply)),
        Err(error) if error.is_absent() => Ok(None),
        Err(error) => Err(error),
    }
}
