//! The settings of vLLM: the metrics describe the cache, `/kv_event_sources` the ranks, and the development mode the
//! rest.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde_json::Value;

use crate::api::{Api, Effort, ReadError, Route, count, is_unanswered, lacks_route};
use crate::cache::CacheFacts;
use crate::events::{Events, Sockets};
use crate::metrics::{EngineMetrics, MAX_RANKS};
use crate::settings::{Configuration, Settings};
use crate::stepping::Stepping;

const EVENT_SOURCES: Route = Route::new("/kv_event_sources", Effort::Small);
/// Only the development mode has this route. For the first response, vLLM examines the host.
const SERVER_INFO: Route = Route::new("/server_info?config_format=json", Effort::SlowAtFirst);

pub(in crate::dialects) async fn read_settings<A: Api>(
    api: &A,
    metrics: &EngineMetrics,
    before: Option<&Settings>,
) -> Result<Settings, ReadError<A::Error>> {
    let Settings { version, chat, .. } = Settings::read_version(api).await?;
    let events = read_events(api).await?;
    let configuration = match SERVER_INFO.optional_json(api).await {
        Ok(info) => configuration(&info["vllm_config"]),
        Err(_) => before.map(|known| known.configuration.clone()).unwrap_or_default(),
    };
    Ok(Settings {
        version,
        chat,
        ranks: ranks(&events, metrics, configuration.ranks),
        stepping: configuration.stepping.clone(),
        slots: configuration.slots,
        max_batched_tokens: configuration.max_batched_tokens,
        stages: configuration.stages,
        cache: cache(metrics, &configuration),
        run: metrics.run(),
        events,
        configuration,
        ..Settings::default()
    })
}

fn cache(metrics: &EngineMetrics, configuration: &Configuration) -> CacheFacts {
    let mut reuse = CacheFacts::of_reuse(metrics, &configuration.kv_transfer);
    reuse.page_layout += &configuration.page_layout;
    let ranks = || metrics.ranks.values();
    CacheFacts {
        block_size: ranks().find_map(|rank| rank.block_size).unwrap_or(0),
        blocks: ranks().find_map(|rank| rank.blocks).unwrap_or(0),
        counts_blocks: ranks().any(|rank| rank.blocks.is_some() && rank.capacity_tokens.unwrap_or(0) == 0),
        cpu_readers: ranks().map(|rank| rank.cpu_readers).max().unwrap_or_default(),
        hash_algorithm: ranks().find_map(|rank| rank.hash_algorithm.clone()),
        ..reuse
    }
}

async fn read_events<A: Api>(api: &A) -> Result<Events, ReadError<A::Error>> {
    let sources = match EVENT_SOURCES.json(api).await {
        Ok(sources) => sources,
        Err(error) if lacks_route::<A>(&error) => return Ok(Events::Unknown),
        Err(error) if is_unanswered::<A>(&error) => return Err(error),
        Err(error) => return Ok(Events::Invalid(error.to_string())),
    };
    let Some(sources) = sources.as_object() else {
        let fault = "GET /kv_event_sources didn't return a JSON object with one entry per rank";
        return Ok(Events::Invalid(fault.to_owned()));
    };
    let of_rank = |(rank, config): (&String, &Value)| {
        let rank = rank.parse().ok().filter(|rank| *rank < MAX_RANKS)?;
        Some((rank, Sockets::of(config, None)))
    };
    let by_rank: BTreeMap<_, _> = sources.iter().filter_map(of_rank).collect();
    Ok(match by_rank.is_empty() {
        true => Events::Off,
        false => Events::ByRank(by_rank),
    })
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

/// What is used of `vllm_config`.
fn configuration(config: &Value) -> Configuration {
    let (parallel, scheduler) = (&config["parallel_config"], &config["scheduler_config"]);
    let ranks = count(&parallel["data_parallel_size"]);
    let host = parallel["data_parallel_master_ip"].as_str();
    let kv_transfer = config["kv_transfer_config"].to_string();
    Configuration {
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
        page_layout: page_layout(config, &kv_transfer),
        kv_transfer,
    }
}

/// What decides the bytes of a stored block. With `store_tp_size`, engines of unequal tensor parallelism are meant to share blocks.
fn page_layout(config: &Value, kv_transfer: &str) -> String {
    let is_resharded = ["store_tp_size", "enable_store_tp_lcm"]
        .iter()
        .any(|option| kv_transfer.contains(option));
    let mut fields = vec![
        ("model_config", "dtype"),
        ("model_config", "quantization"),
        ("parallel_config", "pipeline_parallel_size"),
        ("parallel_config", "decode_context_parallel_size"),
    ];
    fields.extend((!is_resharded).then_some(("parallel_config", "tensor_parallel_size")));
    let values = fields.into_iter().map(|(part, field)| (field, &config[part][field]));
    let chosen = values.filter(|(_, value)| !value.is_null() && **value != 1);
    chosen.map(|(field, value)| format!(" {field}={value}")).collect()
}

fn is_local(host: &str) -> bool {
    let address = host.parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback() || address.is_unspecified())
}
