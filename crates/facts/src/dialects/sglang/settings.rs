//! The settings of SGLang, which are all in `/server_info`.

use cairn_index::Revision;
use serde_json::Value;

use super::chat_settings::chat_settings;
use super::server_info::ServerInfo;
use super::{page_layout, rust_front};
use crate::api::{Api, ReadError, count, lacks_route};
use crate::cache::CacheFacts;
use crate::connectors::{Connectors, StoreKeys};
use crate::events::{Events, Sockets};
use crate::metrics::{EngineMetrics, MAX_RANKS};
use crate::present::{Present, role_named};
use crate::priorities::Priorities;
use crate::salted_paths::release_number;
use crate::settings::Settings;
use crate::stepping::Stepping;

/// The default of `--disaggregation-bootstrap-port`.
const DEFAULT_BOOTSTRAP_PORT: u16 = 8998;
/// The default of `--kv-events-config`.
const DEFAULT_ENDPOINT: &str = "tcp://*:5557";

pub(in crate::dialects) async fn read_settings<A: Api>(
    api: &A,
    metrics: &EngineMetrics,
    _before: Option<&Settings>,
) -> Result<Settings, ReadError<A::Error>> {
    match ServerInfo::read(api).await {
        Err(error) if metrics.is_nim && lacks_route::<A>(&error) => Ok(behind_nim(metrics)),
        info => Ok(settings(&info?, metrics)),
    }
}

fn settings(info: &ServerInfo, metrics: &EngineMetrics) -> Settings {
    let text = |field| info.text(field).map(str::to_owned);
    let ranks = ranks(info, metrics).clamp(1, MAX_RANKS);
    let attention_ranks = match attention_ranks(info) {
        2.. if is_elastic(info) => ranks,
        started_with => started_with,
    };
    let port = info.count("disaggregation_bootstrap_port");
    // With DWDP, each rank fetches the experts' weights and waits for no other.
    let together = match info.count("dwdp_size") {
        Some(2..) => 1,
        Some(_) | None => attention_ranks,
    };
    let own_rank = own_rank(info).filter(|_| ranks > 1);
    Settings {
        version: text("version"),
        model_revision: text("revision"),
        fallback: Present {
            model_path: text("model_path"),
            weights: text("weight_version"),
            role: info.live("disaggregation_mode").as_str().and_then(role_named),
        },
        max_model_len: info.count("context_length"),
        ranks: own_rank.map_or_else(|| (0..ranks).collect(), |rank| [rank].into()),
        ranks_of_engine: own_rank.map(|_| ranks),
        stepping: match own_rank {
            Some(_) if together > 1 => stepping_of_listeners(info, together),
            Some(_) | None => Stepping::Together(together),
        },
        is_sglang_rust: rust_front::is_used(info),
        slots: slots(info, attention_ranks),
        max_batched_tokens: info.count("chunked_prefill_size").unwrap_or(0),
        stages: info.count("pp_size").unwrap_or(0),
        cache: cache(info, metrics),
        events: events(info),
        bootstrap_port: port
            .and_then(|port| port.try_into().ok())
            .or(Some(DEFAULT_BOOTSTRAP_PORT)),
        has_default_usage: info.get("stream_response_default_include_usage") == true,
        truncates: info.get("allow_auto_truncate") == true,
        chat: chat_settings(info),
        priorities: Some(priorities(info)),
        ..Settings::default()
    }
}

/// NVIDIA NIM's proxy hides `/server_info`, so only the metrics page describes the engine.
fn behind_nim(metrics: &EngineMetrics) -> Settings {
    let described = settings(&ServerInfo(Value::Null), metrics);
    Settings {
        ranks: described.ranks,
        cache: CacheFacts {
            block_size: 0,
            has_directory: None,
            ..described.cache
        },
        bootstrap_port: described.bootstrap_port,
        ..Settings::default()
    }
}

/// The only rank that a port of the Rust front end serves. The rest of the response describes all ranks.
fn own_rank(info: &ServerInfo) -> Option<u32> {
    let rank = u32::try_from(info.deployment()["dp_rank"].as_u64()?).ok();
    rank.filter(|rank| *rank < MAX_RANKS)
}

/// All ports of one engine get the same address: the nodes' rendezvous address or, on a single node, the first port.
fn stepping_of_listeners(info: &ServerInfo, ranks: u32) -> Stepping {
    fn address(text: &Value) -> Option<(&str, u32)> {
        let (host, port) = text.as_str()?.rsplit_once(':')?;
        Some((host, port.parse().ok()?))
    }
    let meeting = address(info.get("dist_init_addr")).filter(|_| info.count("nnodes") > Some(1));
    let first_port = count(&info.get("node_listeners")[0]["http_port"])
        .or_else(|| Some(address(&info.get("rust_server_endpoints")[0]["endpoint"])?.1))
        .or_else(|| info.count("port"));
    Stepping::All {
        ranks,
        host: meeting.map(|(host, _)| host.to_owned()),
        port: meeting.map(|(_, port)| port).or(first_port).unwrap_or(0),
    }
}

/// Whether `/scale_elastic_ep` can change the engine's ranks.
fn is_elastic(info: &ServerInfo) -> bool {
    info.get("effective_ep_size").is_number() && !info.schedulers().is_empty()
}

/// With data-parallel attention, `dp_size` can be 1 while each attention rank has a separate cache.
fn ranks(info: &ServerInfo, metrics: &EngineMetrics) -> u32 {
    if is_elastic(info) {
        // The arguments date from startup, and removed ranks stay on the metrics page.
        return info.schedulers().len().try_into().unwrap_or(u32::MAX);
    }
    let sizes = [
        info.count("dp_size"),
        info.count("attn_dp_size"),
        count(&info.deployment()["dp_size"]),
        count(&info.get("kv_events")["dp_size"]),
        metrics.ranks.keys().next_back().map(|last| last + 1),
    ];
    sizes.into_iter().flatten().max().unwrap_or(1)
}

/// The ranks that share expert layers. Replicas from `dp_size` share nothing.
fn attention_ranks(info: &ServerInfo) -> u32 {
    let size = |field| info.count(field).filter(|size| *size > 1);
    let older = || size("dp_size").filter(|_| info.get("enable_dp_attention") == true);
    let rust = info.deployment();
    let of_rust = || count(&rust["dp_size"]).filter(|_| rust["enable_dp_attention"] == true);
    size("attn_dp_size").or_else(older).or_else(of_rust).unwrap_or(1)
}

/// The flags count the requests of all attention ranks together. `/set_internal_state` changes the cap while the engine runs.
fn slots(info: &ServerInfo, attention_ranks: u32) -> u32 {
    let share = |all: u32| (all / attention_ranks).max(1);
    let states = info.schedulers().iter();
    let effective = states.filter_map(|state| count(&state["effective_max_running_requests_per_dp"]));
    let sized = effective.min().or(info.count("max_running_requests").map(share));
    let cap = count(info.live("max_running_requests_cap")).map(share);
    sized.into_iter().chain(cap).min().unwrap_or(0)
}

/// Older versions show states and windows only in the metrics, and only while the cache holds some.
fn cache(info: &ServerInfo, metrics: &EngineMetrics) -> CacheFacts {
    let (memory, ranks) = (info.get("memory_usage"), || metrics.ranks.values());
    let has_windows = match &memory["token_capacity_window"] {
        Value::Array(windows) if !windows.is_empty() => true,
        Value::Object(windows) if !windows.is_empty() => true,
        _ => memory["token_capacity_swa"].as_u64() > Some(0),
    };
    let page = info.count("page_size");
    // With decode context parallelism, a block in the events has several pages.
    let block_size = count(&info.get("kv_events")["block_size"]).or(page).unwrap_or(1);
    let page = page.map(|size| format!("page {size}"));
    let has_files = matches!(
        info.live("hicache_storage_backend").as_str(),
        Some("file" | "fast_file")
    );
    CacheFacts {
        block_size,
        blocks: info.get("max_total_num_tokens").as_u64().unwrap_or(0) / u64::from(block_size),
        // A decode engine rejects a prefill engine that differs in one of these settings.
        layout: Revision::chosen([info.text("kv_cache_dtype"), page.as_deref()]),
        prefix_caching: info.get("disable_radix_cache").as_bool().map(|disabled| !disabled),
        has_states: info.get("uses_mamba_radix_cache") == true || ranks().any(|rank| rank.holds_states),
        has_windows: has_windows || ranks().any(|rank| rank.holds_windows),
        has_directory: Some(has_files),
        connectors: connectors(info, metrics),
        page_layout: page_layout::of(info, has_files, &extra_config(info)),
        ..CacheFacts::default()
    }
}

fn connectors(info: &ServerInfo, metrics: &EngineMetrics) -> Connectors {
    let is_before = |first| {
        info.text("version")
            .and_then(release_number)
            .is_some_and(|own| own < first)
    };
    let has_cache = |name, flag| info.get(flag) == true || info.text("radix_cache_backend") == Some(name);
    let linked = match info.get("enable_unified_cache_external_linker").as_bool() {
        Some(true) => info.text("unified_cache_external_linker_backend"),
        Some(false) | None => None,
    };
    let backend = info.live("hicache_storage_backend").as_str().or(linked);

    if let Some(backend) = backend.filter(|backend| !backend.is_empty()) {
        let extra = extra_config(info);
        let has_files = matches!(backend, "file" | "fast_file");
        return Connectors {
            store: Some(format!(
                "{backend} {} {}",
                extra["extra_backend_tag"], extra["file_storage_path"]
            )),
            is_of_host: has_files,
            keys: if has_files {
                StoreKeys::HaveParallelism
            } else {
                StoreKeys::Bare
            },
            // The names of stored pages may lack the salt.
            ignores_salt: is_before([0, 5, 20]),
            ..Connectors::default()
        };
    }
    if has_cache("lmcache", "enable_lmcache") && !is_before([1, 0, 1]) {
        return Connectors {
            store: Some("lmcache".to_owned()),
            is_of_host: true,
            keys: StoreKeys::Complete,
            ignores_salt: metrics.connectors.ignores_salt,
            ..Connectors::default()
        };
    }
    // Earlier releases may run LMCache in their own process. FlexKV gets only the tokens.
    Connectors {
        ignores_salt: has_cache("lmcache", "enable_lmcache") || has_cache("flexkv", "enable_flexkv"),
        ..Connectors::default()
    }
}

fn extra_config(info: &ServerInfo) -> Value {
    match info.live("hicache_storage_backend_extra_config") {
        Value::String(text) => serde_json::from_str(text).unwrap_or_default(),
        other => other.clone(),
    }
}

fn events(info: &ServerInfo) -> Events {
    let config = match info.get("kv_events_config") {
        Value::Null => return Events::Off,
        // SGLang reports the value of the command line flag: a string that holds JSON.
        Value::String(text) => match serde_json::from_str(text) {
            Ok(config) => config,
            Err(error) => {
                return Events::Invalid(format!(
                    "the engine reports a kv_events_config that is not JSON ({error})"
                ));
            }
        },
        other => other.clone(),
    };
    let is_zmq = config["publisher"].as_str().is_none_or(|publisher| publisher == "zmq");
    let sockets = Sockets::of(&config, Some(DEFAULT_ENDPOINT));
    sockets.filter(|_| is_zmq).map_or(Events::Off, Events::FromFirst)
}

fn priorities(info: &ServerInfo) -> Priorities {
    Priorities {
        is_fraction: false,
        are_ignored: info.get("enable_priority_scheduling") == false,
        low_first: info.get("schedule_low_priority_values_first") == true,
        default: info.get("default_priority_value").as_i64(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn requests_have_the_order_of_each_flag() {
        let sglang = |info| priorities(&ServerInfo(info));
        let order = |rules: Priorities| {
            let mut all = [Some(i64::MIN + 1), None, Some(3), Some(10)];
            all.sort_by_key(|priority| std::cmp::Reverse(rules.urgency(*priority)));
            all.map(|priority| priority.map(|number| number.max(-1)))
        };
        assert_eq!(
            order(crate::dialects::vllm::DIALECT.accepts.priority),
            [Some(-1), None, Some(3), Some(10)]
        );
        assert_eq!(sglang(json!({})), super::super::DIALECT.accepts.priority);
        assert_eq!(
            order(super::super::DIALECT.accepts.priority),
            [Some(10), Some(3), Some(-1), None]
        );
        let low_first = sglang(json!({"server_args": {"schedule_low_priority_values_first": true}}));
        assert_eq!(order(low_first), [Some(-1), Some(3), Some(10), None]);
        let with_default = sglang(json!({"default_priority_value": 5}));
        assert_eq!(order(with_default), [Some(10), None, Some(3), Some(-1)]);
        assert!(sglang(json!({"enable_priority_scheduling": false})).are_ignored);
    }
}
