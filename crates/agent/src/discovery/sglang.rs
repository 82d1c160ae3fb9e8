//! Discovery of SGLang: `/server_info` (older versions: `/get_server_info`) reports everything. Its event configuration
//! names the sockets of rank 0.

use std::collections::BTreeSet;

use cairn_index::{Lockstep, Revision};
use serde_json::Value;

use super::{
    Completion, Discovery, DiscoveryError, EngineFacts, EventSources, Stepping, configured_sources, sources_by_rank,
    without_events,
};
use crate::config::{EngineConfig, EventsAt};
use crate::engine_http::{EngineHttp, EngineHttpError, SCHEDULER_TIMEOUT};
use crate::engine_metrics::MAX_RANKS;

/// SGLang's default event endpoint.
const DEFAULT_ENDPOINT: &str = "tcp://*:5557";
/// SGLang's default for `--disaggregation-bootstrap-port`.
const DEFAULT_BOOTSTRAP_PORT: u16 = 8998;

pub(super) struct Sglang;

impl Discovery for Sglang {
    fn model_owner(&self) -> &'static str {
        "sglang"
    }

    fn complete<'a>(
        &'a self,
        http: &'a EngineHttp,
        config: &'a EngineConfig,
        ranks_seen: &'a BTreeSet<u32>,
        facts: &'a mut EngineFacts,
    ) -> Completion<'a> {
        Box::pin(complete(http, config, ranks_seen, facts))
    }
}

async fn complete(
    http: &EngineHttp,
    config: &EngineConfig,
    ranks_seen: &BTreeSet<u32>,
    facts: &mut EngineFacts,
) -> Result<(), DiscoveryError> {
    let failed = |source| DiscoveryError::Http {
        engine: http.base().to_owned(),
        source,
    };
    let info = server_info(http).await.map_err(failed)?;
    let number = |field: &str| server_argument(&info, field).and_then(Value::as_u64);
    let text = |field: &str| {
        server_argument(&info, field)
            .and_then(Value::as_str)
            .filter(|t| !t.is_empty())
    };
    // With decode context parallelism, a block in the events has several pages.
    let event_block_size = server_argument(&info, "kv_events").and_then(|events| events.get("block_size")?.as_u64());
    let block_size = event_block_size
        .or_else(|| number("page_size"))
        .and_then(|n| u32::try_from(n).ok())
        .filter(|n| *n > 0)
        .unwrap_or(1);
    facts.block_size = block_size;
    facts.capacity_blocks = number("max_total_num_tokens").unwrap_or(0) / u64::from(block_size);
    facts.max_num_seqs = number("max_running_requests")
        .and_then(|n| n.try_into().ok())
        .unwrap_or(0);
    facts.max_batched_tokens = number("chunked_prefill_size")
        .and_then(|n| n.try_into().ok())
        .unwrap_or(0);
    // After an update of the weights, `/server_info` still has the values of the start.
    let model = super::optional(http, "/model_info").await?;
    let present = |field: &str| model[field].as_str().or(text(field));
    // In SGLang's `/v1/models`, the root is the served name.
    if let Some(path) = present("model_path") {
        facts.model_root = Some(path.to_owned());
    }
    facts.revision.engine = Revision::chosen([Some("sglang"), text("version")]);
    facts.revision.weights = Revision::chosen([text("revision"), present("weight_version")]);
    // A decode engine refuses a prefill engine that differs in one of these.
    let page = number("page_size").map(|size| format!("page {size}"));
    facts.revision.kv = Revision::chosen([text("kv_cache_dtype"), page.as_deref()]);
    if facts.max_model_len.is_none() {
        facts.max_model_len = number("context_length").and_then(|n| n.try_into().ok());
    }
    match text("disaggregation_mode") {
        Some("prefill") => {
            facts.is_prefill = Some(true);
            let port = number("disaggregation_bootstrap_port").and_then(|port| u16::try_from(port).ok());
            facts.bootstrap_port = Some(port.unwrap_or(DEFAULT_BOOTSTRAP_PORT));
        }
        Some("decode") => facts.is_prefill = Some(false),
        Some("null") => facts.serves_only_whole = true,
        _ => {}
    }
    let is_set = |field: &str| server_argument(&info, field).is_some_and(|value| *value == true);
    facts.stepping = Stepping::Together(Lockstep::ranks_of_sglang(number, is_set));
    let last_seen = ranks_seen.last().map_or(0, |last| *last);
    let size = config
        .ranks
        .unwrap_or_else(|| data_parallel_size(&info).max(last_seen + 1));
    let ranks = (0..size.clamp(1, MAX_RANKS)).collect();
    if let Some(events) = configured_sources(http, config, &ranks)? {
        facts.events = events;
        return Ok(());
    }
    facts.events = reported_sources(http, config, &info, &ranks)?;
    if facts.events.values().all(Option::is_none) {
        facts.events_note = Some(
            "the engine publishes no KV events; start it with --kv-events-config \
             '{\"publisher\":\"zmq\",\"endpoint\":\"tcp://*:5557\",\"replay_endpoint\":\"tcp://*:5657\"}'"
                .to_owned(),
        );
    }
    Ok(())
}

/// The engine's arguments and state.
pub(crate) async fn server_info(http: &EngineHttp) -> Result<Value, EngineHttpError> {
    // The response has the state of the schedulers, which answer between two steps.
    match http.json_within(SCHEDULER_TIMEOUT, "/server_info").await {
        Err(error) if error.is_absent() => http.json_within(SCHEDULER_TIMEOUT, "/get_server_info").await,
        info => info,
    }
}

/// The number of ranks. With data-parallel attention, `dp_size` can be 1 while each attention rank has a cache of its own.
fn data_parallel_size(info: &Value) -> u32 {
    let sizes = [
        server_argument(info, "dp_size"),
        server_argument(info, "attn_dp_size"),
        server_argument(info, "kv_events").and_then(|events| events.get("dp_size")),
    ];
    let sizes = sizes.into_iter().flatten().filter_map(Value::as_u64);
    sizes.max().and_then(|n| u32::try_from(n).ok()).unwrap_or(1)
}

/// A field of the response itself, of its `server_args`, or of the first scheduler in `internal_states`.
pub(crate) fn server_argument<'a>(info: &'a Value, field: &str) -> Option<&'a Value> {
    let nested = || info.get("server_args").and_then(|args| args.get(field));
    let internal = || {
        info.get("internal_states")
            .and_then(|s| s.get(0))
            .and_then(|s| s.get(field))
    };
    info.get(field)
        .filter(|v| !v.is_null())
        .or_else(nested)
        .or_else(internal)
}

/// Event sources from the event configuration that the engine reports.
fn reported_sources(
    http: &EngineHttp,
    config: &EngineConfig,
    info: &Value,
    ranks: &BTreeSet<u32>,
) -> Result<EventSources, DiscoveryError> {
    let published = match server_argument(info, "kv_events_config") {
        None | Some(Value::Null) => return Ok(without_events(ranks)),
        // SGLang reports the value of its command line flag: a string that holds JSON.
        Some(Value::String(text)) => serde_json::from_str(text).map_err(|error| DiscoveryError::Unusable {
            engine: http.base().to_owned(),
            fault: format!(
                "the engine reports a kv_events_config that is not JSON ({error}); name the event sockets in the \
                 configuration (events)"
            ),
        })?,
        Some(other) => other.clone(),
    };
    let text = |field: &str| published.get(field).and_then(Value::as_str);
    if text("publisher").is_some_and(|publisher| publisher != "zmq") {
        return Ok(without_events(ranks));
    }
    let at = EventsAt {
        endpoint: text("endpoint").unwrap_or(DEFAULT_ENDPOINT).to_owned(),
        replay_endpoint: text("replay_endpoint").map(str::to_owned),
        topic: text("topic").unwrap_or_default().to_owned(),
        bind: false,
        allow_remote: false,
    };
    sources_by_rank(http, config, ranks, &at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_config_string_gives_the_sources_of_all_ranks() {
        let http = EngineHttp::new("http://127.0.0.1:30000/", None, None).unwrap();
        let info = serde_json::json!({
            "kv_events_config": "{\"publisher\":\"zmq\",\"endpoint\":\"tcp://*:6000\",\"replay_endpoint\":\"tcp://*:7000\",\"topic\":\"kv-events\"}",
            "dp_size": 2,
        });
        let ranks = BTreeSet::from([0, 1]);
        let config = EngineConfig::at(http.base());
        let events = reported_sources(&http, &config, &info, &ranks).unwrap();
        assert_eq!(
            events[&1].as_ref().unwrap().endpoint.to_string(),
            "tcp://127.0.0.1:6001"
        );
        assert_eq!(
            events[&1].as_ref().unwrap().replay.as_ref().unwrap().to_string(),
            "tcp://127.0.0.1:7001"
        );
        let nested = serde_json::json!({"server_args": {"kv_events_config": null}});
        assert_eq!(
            reported_sources(&http, &config, &nested, &ranks).unwrap(),
            without_events(&ranks)
        );
        let off = serde_json::json!({"kv_events_config": "{\"publisher\":\"null\"}"});
        assert_eq!(
            reported_sources(&http, &config, &off, &ranks).unwrap(),
            without_events(&ranks)
        );
        let bad = serde_json::json!({"kv_events_config": "{"});
        assert!(reported_sources(&http, &config, &bad, &ranks).is_err());
    }

    #[test]
    fn attention_ranks_count_as_data_parallel_ranks() {
        let info = serde_json::json!({"dp_size": 1, "attn_dp_size": 8, "kv_events": {"dp_size": 8}});
        assert_eq!(data_parallel_size(&info), 8);
        assert_eq!(data_parallel_size(&serde_json::json!({})), 1);
    }
}
