//! Discovers what an engine is: combines what the engine reports with the configuration.

pub mod kubernetes;
mod sources;

use cairn_facts::{EngineMetrics, Models, Place, Present, ReadError, Settings, dialect, missing_metrics, recognize};
use cairn_index::{EngineType, Lockstep, Revision, Role};

use crate::advertise::{self, AdvertiseError};
use crate::config::{EngineConfig, EngineTypeConfig, EventsConfig};
use crate::engine_http::{EngineHttp, EngineHttpError};
use crate::zmtp::InvalidEndpoint;

pub use sources::{EventSource, EventSources};

/// Engine block size in tokens if neither the engine nor the configuration gives a size: vLLM's default on GPUs.
const DEFAULT_BLOCK_SIZE: u32 = 16;

/// Everything that discovery finds out about one engine.
#[derive(Clone, PartialEq, Debug)]
pub struct EngineFacts {
    /// The engine's family. It is generic if neither the engine nor the configuration names a type or KV events.
    pub engine_type: EngineType,
    /// Whether the engine is behind NVIDIA NIM's proxy, which has its own paths for health and metrics.
    pub is_nim: bool,
    /// The family at whose path the metrics page was read. The page itself may have shown another family.
    pub metrics_path_of: EngineType,
    /// Names of the base model; the first is the model's own name, the others are aliases.
    pub models: Vec<String>,
    /// Loaded adapters.
    pub adapters: Vec<String>,
    /// Model directory or repository, as reported by the engine.
    pub model_root: Option<String>,
    /// What must be equal in engines that exchange KV blocks.
    pub revision: Revision,
    /// Maximum length of prompt and output together, in tokens.
    pub max_model_len: Option<u32>,
    /// Engine block (or page) size in tokens.
    pub block_size: u32,
    /// The part of a request that the engine serves.
    pub role: Role,
    /// The settings that the engine reports, without the configuration.
    pub settings: Settings,
    /// Needed metrics that the engine lacks.
    pub missing_metrics: Vec<&'static str>,
    /// The lowest rank on the engine's metrics page; `None` without metrics.
    pub first_rank_seen: Option<u32>,
    /// Event sockets by rank.
    pub events: EventSources,
    /// Why events are missing and what to do about it, for the log and the status page.
    pub events_note: Option<String>,
    /// Process start in Unix seconds.
    pub start_time: Option<f64>,
}

impl EngineFacts {
    /// The engine's type, as shown to operators.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.engine_type.as_str()
    }

    /// Name of the engine's pool.
    #[must_use]
    pub fn pool<'a>(&'a self, config: &'a EngineConfig) -> &'a str {
        if config.pool.is_empty() {
            &self.models[0]
        } else {
            &config.pool
        }
    }

    /// Number of ranks that the engine serves.
    #[must_use]
    pub fn ranks(&self) -> u32 {
        let last = self.events.last_key_value().map_or(0, |(last, _)| *last);
        last - self.first_rank() + 1
    }

    /// The first rank that the engine serves. Behind an external or hybrid load balancer, each of vLLM's API servers has only
    /// some of the ranks, and requests number these from 0.
    #[must_use]
    pub fn first_rank(&self) -> u32 {
        self.events.first_key_value().map_or(0, |(first, _)| *first)
    }

    /// What is registered for one rank, numbered as in requests. `advertised` is the engine's URL for routers.
    #[must_use]
    pub fn lockstep(&self, config: &EngineConfig, advertised: &str, rank: u32) -> Lockstep {
        let lists_sockets = config.events == EventsConfig::Auto && self.events.values().any(Option::is_some);
        let place = Place {
            url: advertised,
            host: &advertise::host(advertised).unwrap_or_default(),
            group: &config.pod_group,
            ranks: self.ranks(),
            first_rank: self.first_rank(),
            is_numbered: lists_sockets || self.first_rank_seen == Some(self.first_rank()),
        };
        config.lockstep.apply(self.settings.stepping.lockstep(place, rank))
    }
}

/// Why discovery failed. The caller retries.
#[derive(Debug, thiserror::Error)]
pub enum DiscoveryError {
    /// A request to the engine failed.
    #[error("{engine}: {source}")]
    Http {
        /// Base URL.
        engine: String,
        /// The cause.
        source: EngineHttpError,
    },
    /// The engine sent a response that can't be used.
    #[error("{engine}: {fault}")]
    Unusable {
        /// Base URL.
        engine: String,
        /// What is wrong and what to do.
        fault: String,
    },
    /// The engine reported an invalid endpoint.
    #[error("{engine}: {source}")]
    Endpoint {
        /// Base URL.
        engine: String,
        /// The cause.
        source: InvalidEndpoint,
    },
    /// Routers can't reach the engine.
    #[error(transparent)]
    Advertise(#[from] AdvertiseError),
}

/// Queries the engine's HTTP API for all facts. `before` is from the previous call.
///
/// # Errors
/// When a request fails or a response can't be used. A later call may succeed.
pub async fn discover(
    http: &EngineHttp,
    config: &EngineConfig,
    before: Option<&Settings>,
) -> Result<EngineFacts, DiscoveryError> {
    let engine = || http.base().to_owned();
    let unusable = |fault| DiscoveryError::Unusable {
        engine: engine(),
        fault,
    };
    let failed = |error| match error {
        ReadError::Request(source) => DiscoveryError::Http {
            engine: engine(),
            source,
        },
        ReadError::Invalid { .. } => unusable(error.to_string()),
    };
    let models = Models::read(http).await.map_err(failed)?;
    let identify = |of_metrics: Option<EngineType>, of_events: Option<EngineType>| match config.kind {
        EngineTypeConfig::Fixed(engine_type) => engine_type,
        EngineTypeConfig::Auto => recognize([models.owner, of_metrics, of_events]),
    };
    let metrics_path_of = identify(None, None);
    let metrics = EngineMetrics::read(http, metrics_path_of)
        .await
        .map_err(ReadError::Request)
        .map_err(failed)?;
    if models.names.is_empty() {
        let fault =
            "GET /v1/models lists no model; check that this is an OpenAI-compatible engine that has finished loading";
        return Err(unusable(fault.to_owned()));
    }
    let of_metrics = metrics.as_ref().and_then(|metrics| metrics.engine_type);
    let engine_type = identify(of_metrics, None);
    let settings = Settings::read(http, engine_type, metrics.as_ref(), before)
        .await
        .map_err(failed)?;
    let own = Present::read(http, engine_type).await.map_err(failed)?;
    let present = settings.complete(&own);
    let events = sources::find(http, config, &settings)?;
    let has_events = events.values().any(Option::is_some);
    // A server with KV events is no generic one.
    let engine_type = identify(of_metrics, has_events.then_some(EngineType::FALLBACK));
    let is_nim = metrics.as_ref().is_some_and(|metrics| metrics.is_nim);
    let model_root = present.model_path.or(models.root);
    let revision = match config.revision_only && !config.revision.is_empty() {
        true => Revision::default(),
        false => Revision {
            engine: Revision::chosen([Some(engine_type.as_str()), settings.version.as_deref()]),
            model: model_root
                .as_deref()
                .unwrap_or_default()
                .trim_end_matches('/')
                .to_owned(),
            weights: settings.weights(present.weights.as_deref()),
            kv: settings.cache.layout.clone(),
            name: String::new(),
        },
    };
    let lacks_events = config.events == EventsConfig::Auto && !has_events && dialect(engine_type).advice.is_some();
    let block_size = config.engine_block_size.unwrap_or(settings.cache.block_size);
    // No flag gives a later port of SGLang's Rust front end a metrics page.
    let is_later_port = settings.ranks_of_engine.is_some() && !settings.ranks.contains(&0);
    Ok(EngineFacts {
        engine_type,
        is_nim,
        metrics_path_of,
        models: models.names,
        adapters: models.adapters.into_iter().map(|adapter| adapter.name).collect(),
        model_root,
        revision: Revision {
            name: config.revision.clone(),
            ..revision
        },
        max_model_len: models.max_model_len.or(settings.max_model_len),
        block_size: if block_size == 0 {
            DEFAULT_BLOCK_SIZE
        } else {
            block_size
        },
        role: own.role_instead_of(config.role.resolve(present.role)),
        missing_metrics: match is_later_port {
            true => Vec::new(),
            false => missing_metrics(engine_type, metrics.as_ref()),
        },
        first_rank_seen: metrics.as_ref().and_then(|metrics| metrics.ranks.keys().min().copied()),
        events,
        events_note: lacks_events.then(|| sources::remedy(engine_type, http.base(), &settings.events, is_nim)),
        start_time: metrics.and_then(|metrics| metrics.start_time),
        settings,
    })
}
