//! Discovers what an engine is: type, models, block size, ranks and the event sockets of each rank.

pub mod kubernetes;
mod lockstep;
mod sglang;
mod vllm;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;

use cairn_index::{EngineType, Revision};
use serde_json::Value;

use crate::advertise::AdvertiseError;
use crate::config::{EngineConfig, EngineTypeConfig, EventsAt, EventsConfig};
use crate::engine_http::{EngineHttp, EngineHttpError};
use crate::engine_metrics::{CpuReaders, EngineMetrics};
use crate::zmtp::{Endpoint, InvalidEndpoint};

pub use lockstep::Stepping;
pub(crate) use sglang::{server_argument, server_info};

/// Model and adapter names that are kept per engine.
const MAX_MODELS: usize = 1024;
/// Engine block size in tokens if neither the engine nor the configuration gives it: vLLM's default on GPUs.
const DEFAULT_BLOCK_SIZE: u32 = 16;

/// Event sockets of one rank.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EventSource {
    /// Endpoint on which the engine publishes, or on which the agent listens if `bind` is set.
    pub endpoint: Endpoint,
    /// The engine's replay socket.
    pub replay: Option<Endpoint>,
    /// Topic of the engine's messages. It identifies the engine if several connect to the same endpoint.
    pub topic: String,
    /// The agent listens and the engine connects.
    pub bind: bool,
}

/// The event sockets of each rank that the engine serves; `None` if none was found. Behind an external load balancer an
/// engine serves only some ranks.
pub type EventSources = BTreeMap<u32, Option<EventSource>>;

/// Everything that discovery finds out about one engine.
#[derive(Clone, PartialEq, Debug)]
pub struct EngineFacts {
    /// Whether it is vLLM or SGLang.
    pub engine_type: EngineType,
    /// Names of the base model; the first is the model's own name, the others are aliases.
    pub models: Vec<String>,
    /// Loaded adapters.
    pub adapters: Vec<String>,
    /// Model directory or repository, as the engine reports it.
    pub model_root: Option<String>,
    /// What must be equal in engines that exchange KV blocks.
    pub revision: Revision,
    /// Maximum length of prompt and output together, in tokens.
    pub max_model_len: Option<u32>,
    /// Engine block (or page) size in tokens.
    pub block_size: u32,
    /// GPU blocks of that size per rank; 0 if unknown.
    pub capacity_blocks: u64,
    /// Who can read the CPU cache of its KV connector.
    pub cpu_readers: CpuReaders,
    /// Maximum number of running requests; 0 if unknown.
    pub max_num_seqs: u32,
    /// Maximum number of prompt tokens per scheduler step; 0 if unknown.
    pub max_batched_tokens: u32,
    /// Port of the bootstrap server of an SGLang prefill engine.
    pub bootstrap_port: Option<u16>,
    /// Whether the engine reports the role prefill (`true`) or decode (`false`); `None` if it reports neither.
    pub is_prefill: Option<bool>,
    /// Whether the engine reports that it can't take a part of a split request.
    pub serves_only_whole: bool,
    /// Which of its ranks step together.
    pub stepping: Stepping,
    /// The lowest rank on its metrics page; `None` without metrics.
    pub first_rank_seen: Option<u32>,
    /// Event sockets by rank.
    pub events: EventSources,
    /// Why events are missing and what to do about it, for the log and the status page.
    pub events_note: Option<String>,
    /// Process start in Unix seconds.
    pub start_time: Option<f64>,
}

impl EngineFacts {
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

/// Result of [`Discovery::complete`].
type Completion<'a> = Pin<Box<dyn Future<Output = Result<(), DiscoveryError>> + Send + 'a>>;

/// The part of discovery that differs between engine types.
trait Discovery: Sync {
    /// Value of `owned_by` for the models in `GET /v1/models`.
    fn model_owner(&self) -> &'static str;

    /// Fills in what only routes of this engine type report, above all `events`. `ranks_seen` are the ranks on the
    /// metrics page, or rank 0.
    fn complete<'a>(
        &'a self,
        http: &'a EngineHttp,
        config: &'a EngineConfig,
        ranks_seen: &'a BTreeSet<u32>,
        facts: &'a mut EngineFacts,
    ) -> Completion<'a>;
}

fn discovery_of(engine_type: EngineType) -> &'static dyn Discovery {
    match engine_type {
        EngineType::Vllm => &vllm::Vllm,
        EngineType::Sglang => &sglang::Sglang,
    }
}

/// Queries the engine's HTTP API for all facts.
///
/// # Errors
/// When a request fails or a response can't be used. A later call may succeed.
pub async fn discover(http: &EngineHttp, config: &EngineConfig) -> Result<EngineFacts, DiscoveryError> {
    let failed = |source| DiscoveryError::Http {
        engine: http.base().to_owned(),
        source,
    };
    let listing = http.json("/v1/models").await.map_err(failed)?;
    let metrics = match EngineMetrics::fetch(http).await {
        Ok(metrics) => metrics,
        Err(error) if error.is_absent() => EngineMetrics::default(),
        Err(error) => return Err(failed(error)),
    };
    let models = Models::read(&listing);
    if models.base.is_empty() {
        return Err(DiscoveryError::Unusable {
            engine: http.base().to_owned(),
            fault: "GET /v1/models lists no model; check that this is an OpenAI-compatible engine that has finished \
                    loading"
                .to_owned(),
        });
    }
    let engine_type = match config.kind {
        EngineTypeConfig::Fixed(engine_type) => engine_type,
        EngineTypeConfig::Auto => detect(&models.owner, metrics.engine_type),
    };
    let mut facts = EngineFacts {
        engine_type,
        models: models.base,
        adapters: models.adapters,
        model_root: models.root,
        revision: Revision {
            kv: metrics
                .ranks
                .values()
                .find_map(|r| r.kv_layout.clone())
                .unwrap_or_default(),
            ..Revision::default()
        },
        max_model_len: models.max_model_len,
        block_size: metrics.ranks.values().find_map(|r| r.block_size).unwrap_or(0),
        capacity_blocks: metrics.ranks.values().find_map(|r| r.blocks).unwrap_or(0),
        cpu_readers: metrics.ranks.values().map(|r| r.cpu_readers).max().unwrap_or_default(),
        max_num_seqs: 0,
        max_batched_tokens: 0,
        bootstrap_port: None,
        is_prefill: None,
        serves_only_whole: false,
        stepping: Stepping::Unknown,
        first_rank_seen: metrics.ranks.keys().min().copied(),
        events: BTreeMap::new(),
        events_note: None,
        start_time: metrics.start_time,
    };
    let mut ranks_seen: BTreeSet<u32> = metrics.ranks.into_keys().collect();
    if ranks_seen.is_empty() {
        ranks_seen.insert(0);
    }
    discovery_of(engine_type)
        .complete(http, config, &ranks_seen, &mut facts)
        .await?;
    if let Some(size) = config.engine_block_size {
        facts.block_size = size;
    }
    if facts.block_size == 0 {
        facts.block_size = DEFAULT_BLOCK_SIZE;
    }
    if config.revision_only && !config.revision.is_empty() {
        facts.revision = Revision::default();
    } else {
        let root = facts.model_root.as_deref().unwrap_or_default();
        root.trim_end_matches('/').clone_into(&mut facts.revision.model);
    }
    facts.revision.name.clone_from(&config.revision);
    Ok(facts)
}

/// The reply of a route that not every engine has.
async fn optional(http: &EngineHttp, path: &str) -> Result<Value, DiscoveryError> {
    match http.json_within(crate::engine_http::SCHEDULER_TIMEOUT, path).await {
        // The engine may be busy. Without the reply, it would be taken for another revision.
        Err(source @ EngineHttpError::Failed { .. }) => Err(DiscoveryError::Http {
            engine: http.base().to_owned(),
            source,
        }),
        reply => Ok(reply.unwrap_or_default()),
    }
}

/// The engine type, from the owner of the models and the names on the metrics page. Engines of unknown types often
/// imitate vLLM's API, so vLLM is the fallback, and any sign of another type wins.
fn detect(model_owner: &str, by_metrics: Option<EngineType>) -> EngineType {
    EngineType::ALL
        .into_iter()
        .filter(|candidate| *candidate != EngineType::Vllm)
        .find(|candidate| by_metrics == Some(*candidate) || discovery_of(*candidate).model_owner() == model_owner)
        .unwrap_or(EngineType::Vllm)
}

/// The response to `GET /v1/models`.
struct Models {
    base: Vec<String>,
    adapters: Vec<String>,
    root: Option<String>,
    max_model_len: Option<u32>,
    owner: String,
}

impl Models {
    fn read(listing: &Value) -> Self {
        let mut models = Self {
            base: Vec::new(),
            adapters: Vec::new(),
            root: None,
            max_model_len: None,
            owner: String::new(),
        };
        let entries = listing
            .get("data")
            .and_then(Value::as_array)
            .map(Vec::as_slice)
            .unwrap_or_default();
        for entry in entries.iter().take(MAX_MODELS) {
            let Some(id) = entry
                .get("id")
                .and_then(Value::as_str)
                .filter(|id| !id.is_empty() && id.len() <= 512)
            else {
                continue;
            };
            if entry.get("parent").is_some_and(Value::is_string) {
                models.adapters.push(id.to_owned());
                continue;
            }
            if models.base.is_empty() {
                models.root = entry.get("root").and_then(Value::as_str).map(str::to_owned);
                models.max_model_len = entry
                    .get("max_model_len")
                    .and_then(Value::as_u64)
                    .and_then(|n| n.try_into().ok());
                models.owner = entry
                    .get("owned_by")
                    .and_then(Value::as_str)
                    .unwrap_or_default()
                    .to_owned();
            }
            models.base.push(id.to_owned());
        }
        models
    }
}

fn without_events(ranks: &BTreeSet<u32>) -> EventSources {
    ranks.iter().map(|rank| (*rank, None)).collect()
}

/// The host of each rank's event sockets: the engine's, unless the configuration names others.
fn event_hosts(
    http: &EngineHttp,
    config: &EngineConfig,
    ranks: &BTreeSet<u32>,
) -> Result<BTreeMap<u32, String>, DiscoveryError> {
    let (hosts, count) = (&config.rank_hosts, ranks.len());
    if !hosts.is_empty() && !count.is_multiple_of(hosts.len()) {
        return Err(DiscoveryError::Unusable {
            engine: http.base().to_owned(),
            fault: format!(
                "the engine's {count} data-parallel ranks can't be divided evenly among the {} rank_hosts; \
                 name a host several times if it runs more ranks than another",
                hosts.len()
            ),
        });
    }
    let host = |position: usize| match hosts.get(position * hosts.len() / count) {
        Some(host) => host.clone(),
        None => http.host().to_owned(),
    };
    Ok(ranks.iter().enumerate().map(|(i, rank)| (*rank, host(i))).collect())
}

/// Event sources of the ranks, from the endpoints of rank 0: engines add the rank to the port of each endpoint.
fn sources_by_rank(
    http: &EngineHttp,
    config: &EngineConfig,
    ranks: &BTreeSet<u32>,
    at: &EventsAt,
) -> Result<EventSources, DiscoveryError> {
    let parsed = |text: &str| {
        Endpoint::parse(text).map_err(|source| DiscoveryError::Endpoint {
            engine: http.base().to_owned(),
            source,
        })
    };
    let endpoint = parsed(&at.endpoint)?;
    let replay = at.replay_endpoint.as_deref().filter(|replay| !replay.is_empty());
    let replay = replay.map(parsed).transpose()?;
    let hosts = event_hosts(http, config, ranks)?;
    hosts
        .into_iter()
        .map(|(rank, host)| {
            let no_port = || DiscoveryError::Unusable {
                engine: http.base().to_owned(),
                fault: format!(
                    "rank {rank} has no event port: ranks above 0 need a tcp endpoint, and the port of {endpoint} plus \
                     the rank must be at most 65535"
                ),
            };
            let own = endpoint.of_rank(rank).ok_or_else(no_port)?;
            let replay = match &replay {
                Some(replay) => Some(replay.of_rank(rank).ok_or_else(no_port)?.reached_by(&host)),
                None => None,
            };
            let found = EventSource {
                endpoint: if at.bind { own } else { own.reached_by(&host) },
                replay,
                topic: at.topic.clone(),
                bind: at.bind,
            };
            Ok((rank, Some(found)))
        })
        .collect()
}

/// Event sources from the configuration; `None` if it leaves them to discovery.
fn configured_sources(
    http: &EngineHttp,
    config: &EngineConfig,
    ranks: &BTreeSet<u32>,
) -> Result<Option<EventSources>, DiscoveryError> {
    match &config.events {
        EventsConfig::Auto => Ok(None),
        EventsConfig::Off => Ok(Some(without_events(ranks))),
        EventsConfig::At(at) => sources_by_rank(http, config, ranks, at).map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_type_is_detected_by_owner_or_metric_names() {
        use EngineType::{Sglang, Vllm};
        for (owner, by_metrics, expected) in [
            ("vllm", Some(Vllm), Vllm),
            ("vllm", None, Vllm),
            ("someone", None, Vllm),
            ("sglang", None, Sglang),
            ("someone", Some(Sglang), Sglang),
        ] {
            assert_eq!(detect(owner, by_metrics), expected, "{owner}, {by_metrics:?}");
        }
    }

    #[test]
    fn ranks_are_divided_among_the_configured_hosts() {
        let http = EngineHttp::new("http://10.0.0.7:8000", None, None).unwrap();
        let hosts = |rank_hosts: &[&str], ranks: &[u32]| {
            let mut config = EngineConfig::at(http.base());
            config.rank_hosts = rank_hosts.iter().map(|&host| host.to_owned()).collect();
            event_hosts(&http, &config, &ranks.iter().copied().collect())
        };
        let list =
            |rank_hosts: &[&str], ranks: &[u32]| hosts(rank_hosts, ranks).unwrap().into_values().collect::<Vec<_>>();
        assert_eq!(list(&[], &[0, 1]), ["10.0.0.7", "10.0.0.7"]);
        assert_eq!(list(&["a", "b"], &[0, 1, 2, 3]), ["a", "a", "b", "b"]);
        assert_eq!(list(&["a", "b", "b"], &[4, 5, 6]), ["a", "b", "b"]);
        for ranks in [&[0][..], &[0, 1, 2]] {
            let error = hosts(&["a", "b"], ranks).unwrap_err().to_string();
            assert!(error.contains("rank_hosts"), "{error}");
        }
    }
}
