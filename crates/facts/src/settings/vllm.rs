//! The settings of vLLM: the metrics describe the cache, `/kv_event_sources` the ranks, and the development mode the
//! rest.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::Value;

use super::Settings;
use crate::api::{Api, Effort, ReadError, Route};
use crate::cache::CacheFacts;
use crate::events::Events;
use crate::metrics::EngineMetrics;
use crate::server_info::count;
use crate::stepping::Stepping;

const VERSION: Route = Route::new("/version", Effort::Scheduler);
/// Only the development mode has this route. For the first response, vLLM examines the host.
const SERVER_INFO: Route = Route::new("/server_info?config_format=json", Effort::SlowAtFirst);

/// What is used of `vllm_config`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Configuration {
    /// The ranks behind all API servers.
    ranks: Option<u32>,
    stepping: Stepping,
    slots: u32,
    max_batched_tokens: u32,
    stages: u32,
}

pub(super) async fn read<A: Api>(
    api: &A,
    metrics: &EngineMetrics,
    before: Option<&Settings>,
) -> Result<Settings, ReadError<A::Error>> {
    let version = version(api).await?;
    let events = Events::read_vllm(api).await?;
    let configuration = match SERVER_INFO.optional_json(api).await {
        Ok(info) => Configuration::of(&info["vllm_config"]),
        Err(_) => before.map(|known| known.configuration.clone()).unwrap_or_default(),
    };
    Ok(Settings {
        version,
        ranks: ranks(&events, metrics, configuration.ranks),
        stepping: configuration.stepping.clone(),
        slots: configuration.slots,
        max_batched_tokens: configuration.max_batched_tokens,
        stages: configuration.stages,
        cache: CacheFacts::of_vllm(metrics),
        events,
        configuration,
        ..Settings::default()
    })
}

pub(super) async fn version<A: Api>(api: &A) -> Result<Option<String>, ReadError<A::Error>> {
    Ok(VERSION.optional_json(api).await?["version"].as_str().map(str::to_owned))
}

/// Ranks that elastic scaling has removed stay on the metrics page, so the other routes come first.
fn ranks(events: &Events, metrics: &EngineMetrics, size: Option<u32>) -> BTreeSet<u32> {
    if let Events::ByRank(sources) = events {
        return sources.keys().copied().collect();
    }
    let mut seen = metrics.ranks.keys().copied();
    let first = seen.next().unwrap_or(0);
    let others = seen.filter(|rank| size.is_none_or(|size| *rank < size));
    others.chain([first]).collect()
}

impl Configuration {
    fn of(config: &Value) -> Self {
        let (parallel, scheduler) = (&config["parallel_config"], &config["scheduler_config"]);
        let ranks = count(&parallel["data_parallel_size"]);
        let host = parallel["data_parallel_master_ip"].as_str();
        Self {
            ranks,
            stepping: match (ranks, parallel["is_moe_model"].as_bool()) {
                (Some(ranks), Some(true)) => Stepping::All {
                    ranks,
                    host: host.filter(|host| !is_local(host)).map(str::to_owned),
                    port: count(&parallel["data_parallel_rpc_port"]).unwrap_or(0),
                },
                (Some(_), Some(false)) => Stepping::Together(1),
                _ => Stepping::Unknown,
            },
            slots: count(&scheduler["max_num_seqs"]).unwrap_or(0),
            max_batched_tokens: count(&scheduler["max_num_batched_tokens"]).unwrap_or(0),
            stages: count(&parallel["pipeline_parallel_size"]).unwrap_or(0),
        }
    }
}

fn is_local(host: &str) -> bool {
    let address = host.parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback() || address.is_unspecified())
}
