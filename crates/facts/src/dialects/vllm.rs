//! vLLM.

mod metrics;
mod peer_fetch;
mod settings;

use cairn_index::EngineType;
use serde_json::json;

use crate::api::{Api, Effort, ReadError, Route};
use crate::dialect::{
    AbortRoute, AdapterRoutes, Advice, ChatKind, ChatRoute, Dialect, EventSetup, FileKind, Members, Names, OtherSalt,
    Ranks, Routes, SaltRules, SplitKind,
};
use crate::metrics::METRICS;
use crate::outputs::{HiddenAbort, Outputs};
use crate::salted_paths::SaltedPaths;
use crate::{Activity, Loads, Priorities, Tasks};

pub(super) use peer_fetch::PEER_FETCH;
pub(super) use settings::read_settings;

// Only the development mode has these routes.
const IS_PAUSED: Route = Route::new("/is_paused", Effort::Small);
const IS_SLEEPING: Route = Route::new("/is_sleeping", Effort::Small);
const WEIGHT_INFO: Route = Route::new("/weight_info", Effort::Scheduler);

pub(super) const DIALECT: Dialect = Dialect {
    title: "vLLM",
    owners: &["vllm", "vllm-frontend-rs"],
    metric_names: Some(&metrics::Vllm),
    routes: Routes {
        health: "/health",
        health_needs_ok: true,
        health_fails_in_long_step: false,
        scheduler_check: None,
        scheduler_call: Some(IS_PAUSED.path),
        metrics: METRICS,
        settings_need_metrics: true,
        present: Some(WEIGHT_INFO),
        tokenize: "/tokenize",
        tokenize_chat: Some(ChatRoute::Render),
        abort: Some(AbortRoute {
            path: "/abort_requests",
            // Requests have no `rid`.
            body: |id| id.is_none().then(|| json!({})),
            needs_admin_key: false,
            // With `--tokens-only`, a route of this name needs ids.
            remedy: Some("start vLLM with VLLM_SERVER_DEV_MODE=1"),
        }),
        adapters: Some(AdapterRoutes {
            load: "/v1/load_lora_adapter",
            unload: "/v1/unload_lora_adapter",
            needs_admin_key: false,
        }),
    },
    accepts: Members {
        // With `--scheduling-policy priority` (`Request.__lt__`). Only the development mode reports that flag.
        priority: Priorities {
            are_ignored: false,
            low_first: true,
            default: Some(0),
            is_fraction: false,
        },
        priority_header: Some("x-vllm-priority"),
        priority_header_variable: None,
        priority_gap: None,
        token_prompts: true,
        return_token_ids: true,
        chat_ids: false,
        extra_key: false,
        request_ids: false,
        hidden_reasoning: true,
        checks_thinking_budget: true,
        omits_zero_hit_at: None,
        rank_at_responses_since: Some((0, 33)),
    },
    outputs: Outputs {
        obeys_n: true,
        // `--enable-force-include-usage`
        may_force_usage: true,
        hidden_aborts: &[
            HiddenAbort {
                path: "/v1/responses",
                reasons: &["completed"],
                in_streams: true,
                with_members: &[],
                reported_since: None,
            },
            // A parsed tool call replaces any finish reason.
            HiddenAbort {
                path: "/v1/chat/completions",
                reasons: &["tool_calls"],
                in_streams: false,
                with_members: &[],
                reported_since: Some((0, 36)),
            },
            HiddenAbort {
                path: "/v1/messages",
                reasons: &["tool_use"],
                in_streams: false,
                with_members: &[],
                reported_since: Some((0, 36)),
            },
        ],
    },
    salt: SaltRules {
        obeyed: &[
            ([0, 9, 0], SaltedPaths::listed(&["/v1/chat/completions"])),
            ([0, 10, 0], SaltedPaths::listed(&["/v1/completions", "/v1/responses"])),
            (
                [0, 16, 0],
                SaltedPaths::listed(&[
                    "/v1/embeddings",
                    "/pooling",
                    "/classify",
                    "/score",
                    "/v1/score",
                    "/rerank",
                    "/v1/rerank",
                    "/v2/rerank",
                    "/invocations",
                ]),
            ),
            ([0, 27, 0], SaltedPaths::listed(&["/v1/messages"])),
            (
                [0, 32, 0],
                SaltedPaths::listed(&[
                    "/generative_scoring",
                    "/inference/v1/generate",
                    "/skyrl/v1/generate",
                    "/v1/chat/completions/batch",
                    "/v1/systemone",
                ]),
            ),
            ([0, 36, 0], SaltedPaths::listed(&["/v1/decisions", "/v2/embed"])),
        ],
        obeyed_by_most_models: SaltedPaths::NONE,
        // The Rust front end lacks some of these paths, and obeys at the others.
        of_rust_front: None,
        in_events_since: [0, 17, 0],
        // Block hashes have only the adapter's name, and in newer releases its path.
        reload_keeps_blocks: true,
        assumed_release: [0, 32, 0],
        at_other_paths: OtherSalt::Accepted,
        rejected_at: &[],
        in_hashes: None,
    },
    names: Names {
        may_be_several: false,
        any_is_base: false,
        adapters_at_other_paths: true,
        loads_on_demand: true,
        shows_slots: true,
        adapter_member: None,
    },
    ranks: Ranks {
        hide_their_group: true,
        count_own_prompts: true,
        reserve_output: false,
        report_load_at_ends: false,
    },
    events: EventSetup {
        flag: event_flag,
        name: "--kv-events-config",
        reports_sockets: true,
        can_choose_ports: true,
        why_unreported: Some("this vLLM has no route /kv_event_sources (older than 0.31, or KV events are disabled)"),
        survey_hint: Some(SURVEY_HINT),
    },
    split: Some(SplitKind::TransferParams),
    peer_fetch: Some(&PEER_FETCH),
    chat: ChatKind::Vllm,
    files: Some(FileKind::BlockHashes),
    advice: Some(Advice {
        untested: None,
        oldest_release: [0, 9, 0],
        block_size_flag: "--block-size",
        prefix_caching: "start the engine with --enable-prefix-caching",
        metrics: "start the engine without --disable-log-stats",
        cache_report: "start the engine with --enable-prompt-tokens-details",
        lost_events: "start the engine with --enable-prompt-tokens-details and a `replay_endpoint`",
        // Any value below 1 shrinks the cache of a vLLM 0.36 that had none (`resolved_gpu_memory_utilization`).
        larger_cache: "more GPUs, a higher --gpu-memory-utilization only if the engine already has that flag",
        tokenizer: "start all engines of the pool with the same model files and --tokenizer",
        content_format: "start the engine without --chat-template-content-format, or all engines with the same value",
        hidden_tools: "start all engines of the pool with or without --exclude-tools-when-tool-choice-none",
    }),
};

const SURVEY_HINT: &str =
    "vLLM before 0.31 doesn't report its endpoint; give it a fixed port, and name that as in --events 'tcp://*:5557'";

fn event_flag(events: &str, replay: &str) -> String {
    format!(
        r#"--kv-events-config '{{"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"{events}","replay_endpoint":"{replay}"}}'"#
    )
}

pub(super) async fn read_loads<A: Api>(api: &A) -> Result<Loads, ReadError<A::Error>> {
    Loads::read_page(api, EngineType::Vllm).await
}

pub(super) async fn read_activity<A: Api>(api: &A) -> Option<Activity> {
    let mut seen = None;
    for (route, meaning) in [(IS_PAUSED, Activity::Paused), (IS_SLEEPING, Activity::Sleeping)] {
        match route.json(api).await.unwrap_or_default()[&route.path[1..]].as_bool() {
            Some(true) => return Some(meaning),
            Some(false) => seen = Some(Activity::Running),
            None => {}
        }
    }
    seen
}

/// The server has only the routes of its model's tasks.
pub(super) async fn read_tasks<A: Api>(api: &A) -> Tasks {
    if !takes_post(api, "/v1/embeddings").await && !takes_post(api, "/pooling").await {
        Tasks::Generation
    } else if takes_post(api, "/v1/completions").await || takes_post(api, "/v1/chat/completions").await {
        Tasks::Both
    } else {
        Tasks::Pooling
    }
}

/// Whether the engine has a route, which then rejects `GET` with status 405 instead of 404.
async fn takes_post<A: Api>(api: &A, path: &'static str) -> bool {
    let reply = api.get(Route::new(path, Effort::Small), &mut |_| ()).await;
    reply.is_err_and(|error| A::status(&error) == Some(405))
}
