//! SGLang.

mod chat_settings;
mod metrics;
mod page_layout;
mod rust_front;
mod server_info;
mod settings;

use serde_json::{Value, json};

use crate::api::{Api, Effort, ReadError, Route};
use crate::dialect::{
    AbortRoute, AdapterRoutes, Advice, ChatKind, ChatRoute, Dialect, EventSetup, FileKind, Members, Names, OtherSalt,
    Ranks, Routes, SaltRules, SplitKind,
};
use crate::metrics::METRICS;
use crate::outputs::{HiddenAbort, Outputs};
use crate::salted_paths::SaltedPaths;
use crate::{Activity, Load, Loads, Priorities, Tasks};

pub(super) use settings::read_settings;

const READY: Route = Route::new("/ready", Effort::Small);
const MODEL_INFO: Route = Route::new("/model_info", Effort::Scheduler);
/// Unlike the metrics page, this route needs no `--enable-metrics`.
const LOADS: Route = Route::new("/v1/loads?include=core", Effort::Small);

pub(super) const DIALECT: Dialect = Dialect {
    title: "SGLang",
    owners: &["sglang"],
    metric_names: Some(&metrics::Sglang),
    routes: Routes {
        // `/health` waits for the current scheduler step.
        health: "/ping",
        health_needs_ok: false,
        // A `/health` that sees no output for 20 s marks the server as unhealthy, until a later one passes.
        health_fails_in_long_step: true,
        scheduler_check: Some("/health"),
        scheduler_call: None,
        metrics: METRICS,
        settings_need_metrics: false,
        present: Some(MODEL_INFO),
        tokenize: "/tokenize",
        tokenize_chat: Some(ChatRoute::Tokenize),
        abort: Some(AbortRoute {
            path: "/abort_request",
            body: |id| Some(json!({"rid": id.unwrap_or_default(), "abort_all": id.is_none()})),
            needs_admin_key: true,
            remedy: None,
        }),
        adapters: Some(AdapterRoutes {
            load: "/load_lora_adapter",
            unload: "/unload_lora_adapter",
            needs_admin_key: true,
        }),
    },
    accepts: Members {
        // With `--enable-priority-scheduling` alone (`Scheduler._set_or_validate_priority`).
        priority: Priorities {
            are_ignored: false,
            low_first: false,
            default: None,
            is_fraction: false,
        },
        priority_header: Some("x-override-priority"),
        priority_header_variable: Some("SGLANG_ENABLE_REQUEST_HEADER_OVERRIDES"),
        priority_gap: Some(("/v1/responses", "--default-priority-value")),
        token_prompts: true,
        // Streamed chats reject it.
        return_token_ids: false,
        chat_ids: true,
        extra_key: true,
        request_ids: true,
        hidden_reasoning: false,
        checks_thinking_budget: false,
        omits_zero_hit_at: None,
        rank_at_responses_since: None,
    },
    outputs: Outputs {
        obeys_n: true,
        // Its flag only changes the default of `include_usage`.
        may_force_usage: false,
        hidden_aborts: &[
            HiddenAbort {
                path: "/v1/messages",
                reasons: &["end_turn"],
                in_streams: true,
                with_members: &[],
                reported_since: None,
            },
            // The Rust front end has a second handler for such chats, which knows no abort (`chat_finish_reason`).
            HiddenAbort {
                path: "/v1/chat/completions",
                reasons: &["stop", "tool_calls"],
                in_streams: true,
                with_members: &[
                    "input_ids",
                    "return_cached_tokens_details",
                    "return_meta_info",
                    "return_prompt_token_ids",
                    "return_token_ids",
                ],
                reported_since: None,
            },
        ],
    },
    salt: SaltRules {
        obeyed: &[
            // The requests have the field since 0.5.3, but the scheduler dropped it.
            (
                [0, 5, 11],
                SaltedPaths::listed(&["/v1/chat/completions", "/v1/completions", "/v1/responses"]),
            ),
            ([0, 5, 18], SaltedPaths::listed(&["/generate"])),
            ([1, 0, 1], SaltedPaths::listed(&["/v1/messages"])),
        ],
        obeyed_by_most_models: SaltedPaths::NONE,
        of_rust_front: Some(&rust_front::RULES),
        in_events_since: [0, 5, 18],
        // Each load at run time gets a random `lora_id`.
        reload_keeps_blocks: false,
        assumed_release: [0, 5, 23],
        // They reject unknown fields.
        at_other_paths: OtherSalt::Rejected,
        rejected_at: &[],
        in_hashes: None,
    },
    names: Names {
        may_be_several: false,
        any_is_base: true,
        adapters_at_other_paths: false,
        loads_on_demand: false,
        shows_slots: false,
        adapter_member: None,
    },
    ranks: Ranks {
        hide_their_group: false,
        count_own_prompts: false,
        reserve_output: true,
        report_load_at_ends: false,
    },
    events: EventSetup {
        flag: event_flag,
        name: "--kv-events-config",
        reports_sockets: true,
        can_choose_ports: false,
        why_unreported: None,
        survey_hint: None,
    },
    split: Some(SplitKind::BootstrapRoom),
    peer_fetch: None,
    chat: ChatKind::Sglang,
    files: Some(FileKind::PageHashes),
    advice: Some(Advice {
        untested: None,
        oldest_release: [0, 4, 7],
        block_size_flag: "--page-size",
        prefix_caching: "start the engine without --disable-radix-cache",
        metrics: "start the engine with --enable-metrics",
        cache_report: "start the engine with --enable-cache-report",
        lost_events: "start the engine with --enable-cache-report and a `replay_endpoint`",
        larger_cache: "a higher --mem-fraction-static",
        tokenizer: "start all engines of the pool with the same model files and --tokenizer-path",
        content_format: "start all engines of the pool with the same --chat-template",
        hidden_tools: "start all engines of the pool with the same --tool-call-parser",
    }),
};

fn event_flag(events: &str, replay: &str) -> String {
    format!(r#"--kv-events-config '{{"publisher":"zmq","endpoint":"{events}","replay_endpoint":"{replay}"}}'"#)
}

pub(super) async fn read_loads<A: Api>(api: &A) -> Result<Loads, ReadError<A::Error>> {
    let reply = LOADS.json(api).await?;
    let loads = reply["loads"].as_array().into_iter().flatten();
    Ok(Loads::by_rank(loads.filter_map(load_of_rank).collect()))
}

fn load_of_rank(load: &Value) -> Option<(u64, Load)> {
    let read = Load {
        running: load["num_running_reqs"].as_f64()? as u32,
        waiting: load["num_waiting_reqs"].as_f64()? as u32,
        kv_usage: load["token_usage"].as_f64()?.clamp(0.0, 1.0) as f32,
        processed_tokens: None,
        generated_tokens: None,
    };
    Some((load["dp_rank"].as_u64().unwrap_or(0), read))
}

/// A healthy engine is unready only while paused.
pub(super) async fn read_activity<A: Api>(api: &A) -> Option<Activity> {
    match api.get(READY, &mut |_| ()).await {
        Ok(()) => Some(Activity::Running),
        Err(error) => (A::status(&error) == Some(503)).then_some(Activity::Paused),
    }
}

pub(super) async fn read_tasks<A: Api>(api: &A) -> Tasks {
    // An inspection doesn't wait for a long scheduler step.
    match Route::new(MODEL_INFO.path, Effort::Small).json(api).await {
        Ok(info) if info["is_generation"] == false => Tasks::Pooling,
        Ok(_) | Err(_) => Tasks::Generation,
    }
}
