//! An engine's settings as reported by the HTTP API, for tools that check engines from outside.

mod block_watch;

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_index::EngineType;
use serde_json::Value;

use crate::config::{ConfigError, EngineConfig, EngineTypeConfig, EventsConfig};
use crate::discovery::{DiscoveryError, EventSource, discover};
use crate::engine::reject_link_local;
use crate::engine_http::{EngineHttp, EngineHttpError};

pub use block_watch::BlockWatch;
pub use cairn_facts::{Advice, ChatRoute, Dialect, EventFlags, EventSetup, Tasks, dialect, titles};

/// Why an engine can't be inspected.
#[derive(Debug, thiserror::Error)]
pub enum InspectError {
    /// The URL or another setting is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A file of the engine's settings can't be used, or a request failed.
    #[error(transparent)]
    Http(#[from] EngineHttpError),
    /// Discovery of the engine's settings failed.
    #[error(transparent)]
    Discovery(#[from] DiscoveryError),
}

/// The event sockets of one rank, as reported by the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EventSockets {
    /// Endpoint on which the engine publishes.
    pub endpoint: String,
    /// Endpoint of the replay socket; `None` if lost events can't be replayed.
    pub replay: Option<String>,
    /// Topic of the rank's messages.
    pub topic: String,
}

/// Whether a rank publishes KV events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Events {
    /// At these sockets.
    At(EventSockets),
    /// The rank publishes no events.
    Off,
    /// This version of the engine doesn't report event sockets.
    Unknown,
}

/// The settings that an engine reports.
#[derive(Clone, Debug)]
pub struct Inspection {
    /// The engine's family.
    pub engine_type: EngineType,
    /// Whether the engine is behind NVIDIA NIM's proxy.
    pub is_nim: bool,
    /// The requests that the engine takes.
    pub tasks: Tasks,
    /// Version, such as `0.32.0`.
    pub version: Option<String>,
    /// Names of the base model.
    pub models: Vec<String>,
    /// Block (or page) size in tokens.
    pub block_size: u32,
    /// KV events by data-parallel rank, as requests number the ranks.
    pub events: BTreeMap<u32, Events>,
    /// Whether the engine reports that its event sockets listen on IPv6.
    pub has_ipv6_events: bool,
    /// Whether requests reuse cached prefixes.
    pub prefix_caching: Option<bool>,
    /// Algorithm of the block hashes.
    pub hash_algorithm: Option<String>,
    /// Whether the engine stores KV blocks in a directory; `None` if it doesn't say.
    pub has_directory: Option<bool>,
    /// Metrics that the agent needs and the engine lacks.
    pub missing_metrics: Vec<&'static str>,
    /// `config_warnings` of a simulated engine; null for others.
    pub config_warnings: Value,
    /// The `date` header of the last response.
    pub date: Option<String>,
}

impl Inspection {
    /// What the engines of this family can do.
    #[must_use]
    pub fn dialect(&self) -> &'static Dialect {
        dialect(self.engine_type)
    }

    /// `None` if Cairn knows neither the server's flags nor its caches.
    #[must_use]
    pub fn advice(&self) -> Option<&'static Advice> {
        self.dialect().advice.as_ref()
    }
}

/// Client for one engine.
pub struct EngineClient {
    http: EngineHttp,
    config: EngineConfig,
}

impl EngineClient {
    /// Makes a client for an engine with these settings. The type is detected, and the event sockets are read from the
    /// engine.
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
        let facts = discover(&self.http, &self.config, None).await?;
        let (first_rank, settings) = (facts.first_rank(), facts.settings);
        let without_sockets = match settings.events {
            cairn_facts::Events::Unknown => Events::Unknown,
            _ => Events::Off,
        };
        let events = facts
            .events
            .into_iter()
            .map(|(rank, source)| (rank - first_rank, source.map_or(without_sockets.clone(), Events::from)));
        Ok(Inspection {
            engine_type: facts.engine_type,
            is_nim: facts.is_nim,
            tasks: Tasks::read(&self.http, facts.engine_type).await,
            version: settings.version,
            models: facts.models,
            block_size: facts.block_size,
            events: events.collect(),
            has_ipv6_events: settings.events.listens_on_ipv6(),
            prefix_caching: settings.cache.prefix_caching,
            hash_algorithm: settings.cache.hash_algorithm,
            has_directory: settings.cache.has_directory,
            missing_metrics: facts.missing_metrics,
            config_warnings: self.http.json("/version").await.unwrap_or_default()["config_warnings"].clone(),
            // Read last, so that the date is current.
            date: self.http.date("/v1/models").await?,
        })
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
