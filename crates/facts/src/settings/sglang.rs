//! The settings of SGLang, which are all in `/server_info`.

use serde_json::Value;

use super::Settings;
use crate::cache::CacheFacts;
use crate::events::Events;
use crate::metrics::{EngineMetrics, MAX_RANKS};
use crate::present::{Present, role_named};
use crate::priorities::Priorities;
use crate::server_info::{ServerInfo, count};
use crate::stepping::Stepping;

/// The default of `--disaggregation-bootstrap-port`.
const DEFAULT_BOOTSTRAP_PORT: u16 = 8998;

pub(super) fn settings(info: &ServerInfo, metrics: &EngineMetrics) -> Settings {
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
        is_sglang_rust: !info.deployment().is_null(),
        slots: slots(info, attention_ranks),
        max_batched_tokens: info.count("chunked_prefill_size").unwrap_or(0),
        stages: info.count("pp_size").unwrap_or(0),
        cache: CacheFacts::of_sglang(info, metrics),
        events: Events::of_sglang(info),
        bootstrap_port: port
            .and_then(|port| port.try_into().ok())
            .or(Some(DEFAULT_BOOTSTRAP_PORT)),
        has_default_usage: info.get("stream_response_default_include_usage") == true,
        truncates: info.get("allow_auto_truncate") == true,
        supports_inline_system: info.get("supports_inline_system").as_bool(),
        priorities: Some(Priorities::of_sglang(info)),
        ..Settings::default()
    }
}

/// NVIDIA NIM's proxy hides `/server_info`, so only the metrics page describes the engine.
pub(super) fn behind_nim(metrics: &EngineMetrics) -> Settings {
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
