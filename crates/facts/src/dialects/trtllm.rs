//! TensorRT-LLM's `trtllm-serve`. It needs a GPU, so this dialect follows its source, and has run only against a mock.

mod metrics;
mod salts;
mod settings;

use cairn_index::EngineType;

use crate::api::{Api, Effort, ReadError, Route};
use crate::dialect::{Advice, ChatKind, Dialect, EventSetup, Members, Names, Ranks, Routes};
use crate::outputs::Outputs;
use crate::{Activity, Loads, Priorities};

// As in vLLM, a server has only the routes of its model's task.
pub(super) use super::vllm::read_tasks;
pub(super) use settings::read_settings;

pub(super) const DIALECT: Dialect = Dialect {
    title: "TensorRT-LLM",
    owners: &["tensorrt_llm"],
    metric_names: Some(&metrics::Trtllm),
    routes: Routes {
        health: "/health",
        health_needs_ok: true,
        health_fails_in_long_step: false,
        // `/health_generate` waits in the queue.
        scheduler_check: None,
        scheduler_call: None,
        // `/metrics` is JSON, and removes the statistics that it returns.
        metrics: Route::new("/prometheus/metrics", Effort::Large),
        settings_need_metrics: false,
        present: None,
        tokenize: "/_internal/tokenize",
        tokenize_chat: None,
        abort: None,
        adapters: None,
        // Any client can list the message batches, and read their results.
    },
    accepts: Members {
        // With `waiting_queue_policy: priority`, which no route reports.
        priority: Priorities {
            are_ignored: false,
            low_first: false,
            default: Some(0),
            is_fraction: true,
        },
        priority_header: None,
        priority_header_variable: None,
        priority_gap: None,
        token_prompts: true,
        return_token_ids: false,
        chat_ids: false,
        extra_key: false,
        request_ids: false,
        hidden_reasoning: false,
        checks_thinking_budget: true,
        omits_zero_hit_at: Some("/v1/messages"),
        rank_at_responses_since: None,
    },
    outputs: Outputs::PLAIN,
    salt: salts::RULES,
    names: Names {
        may_be_several: false,
        any_is_base: false,
        adapters_at_other_paths: false,
        loads_on_demand: false,
        shows_slots: false,
        adapter_member: Some("lora_request"),
    },
    // No request can select a rank of attention DP, so a server is one worker.
    ranks: Ranks {
        hide_their_group: false,
        count_own_prompts: false,
        reserve_output: false,
        report_load_at_ends: true,
    },
    events: EventSetup {
        flag: event_setting,
        name: "kv_events_config",
        reports_sockets: false,
        can_choose_ports: false,
        why_unreported: Some("TensorRT-LLM doesn't report its event sockets (docs/connect.md#tensorrt-llm)"),
        survey_hint: Some("TensorRT-LLM doesn't report its endpoint; name it as in --events 'tcp://*:5557'"),
    },
    // Its own P/D needs the key of its own orchestrator.
    split: None,
    peer_fetch: None,
    chat: ChatKind::Vllm,
    files: None,
    advice: Some(Advice {
        untested: Some("Cairn has run only against a mock of TensorRT-LLM"),
        oldest_release: [1, 4, 0],
        block_size_flag: "kv_cache_config.tokens_per_block set to",
        prefix_caching: "set `enable_block_reuse: true` under kv_cache_config in the engine's YAML file",
        metrics: "set `return_perf_metrics: true` and `enable_iter_perf_stats: true` in the engine's YAML file",
        cache_report: "install a later release, which reports them without a setting",
        lost_events: "start the engine with a `replay_endpoint`",
        larger_cache: "a higher free_gpu_memory_fraction under kv_cache_config",
        tokenizer: "start all engines of the pool with the same model files and --tokenizer",
        content_format: SAME_TEMPLATE,
        hidden_tools: SAME_TEMPLATE,
    }),
};

const SAME_TEMPLATE: &str = "start all engines of the pool with the same --chat_template";

fn event_setting(events: &str, replay: &str) -> String {
    let sockets = format!(r#"enable_kv_cache_events: true, endpoint: "{events}", replay_endpoint: "{replay}""#);
    format!("`kv_cache_config: {{use_kv_cache_manager_v2: true, kv_events_config: {{{sockets}}}}}` in its YAML file")
}

pub(super) async fn read_loads<A: Api>(api: &A) -> Result<Loads, ReadError<A::Error>> {
    Loads::read_page(api, EngineType::Trtllm).await
}

/// No route shows a pause.
pub(super) fn read_activity<A: Api>(_api: &A) -> impl Future<Output = Option<Activity>> {
    std::future::ready(None)
}
