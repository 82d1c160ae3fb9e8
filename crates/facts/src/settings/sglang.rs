//! The settings of SGLang, which are all in its `/server_info`.

use super::Settings;
use crate::cache::CacheFacts;
use crate::events::Events;
use crate::metrics::{EngineMetrics, MAX_RANKS};
use crate::present::{Present, role_named};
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
    Settings {
        version: text("version"),
        model_revision: text("revision"),
        fallback: Present {
            model_path: text("model_path"),
            weights: text("weight_version"),
            role: info.live("disaggregation_mode").as_str().and_then(role_named),
        },
        max_model_len: info.count("context_length"),
        ranks: (0..ranks).collect(),
        // With DWDP, each rank fetches the experts' weights and waits for no other.
        stepping: Stepping::Together(if info.count("dwdp_size") > Some(1) {
            1
        } else {
            attention_ranks
        }),
        slots: slots(info, attention_ranks),
        max_batched_tokens: info.count("chunked_prefill_size").unwrap_or(0),
        cache: CacheFacts::of_sglang(info, metrics),
        events: Events::of_sglang(info),
        bootstrap_port: port
            .and_then(|port| port.try_into().ok())
            .or(Some(DEFAULT_BOOTSTRAP_PORT)),
        has_default_usage: info.get("stream_response_default_include_usage") == true,
        truncates: info.get("allow_auto_truncate") == true,
        ..Settings::default()
    }
}

/// Whether `/scale_elastic_ep` can change its ranks.
fn is_elastic(info: &ServerInfo) -> bool {
    info.get("effective_ep_size").is_number() && !info.schedulers().is_empty()
}

/// With data-parallel attention, `dp_size` can be 1 while each attention rank has a cache of its own.
fn ranks(info: &ServerInfo, metrics: &EngineMetrics) -> u32 {
    if is_elastic(info) {
        // The arguments are those of the start, and removed ranks stay on the metrics page.
        return info.schedulers().len().try_into().unwrap_or(u32::MAX);
    }
    let sizes = [
        info.count("dp_size"),
        info.count("attn_dp_size"),
        count(&info.get("kv_events")["dp_size"]),
        metrics.ranks.keys().next_back().map(|last| last + 1),
    ];
    sizes.into_iter().flatten().max().unwrap_or(1)
}

/// The ranks that share their expert layers. Replicas from `dp_size` share nothing.
fn attention_ranks(info: &ServerInfo) -> u32 {
    let size = |field| info.count(field).filter(|size| *size > 1);
    let older = || size("dp_size").filter(|_| info.get("enable_dp_attention") == true);
    size("attn_dp_size").or_else(older).unwrap_or(1)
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
