//! `/server_info`: the arguments and state that SGLang reports, and vLLM in development mode.

use cairn_tokens::{ChatRules, SglangRelease};
use http::StatusCode;
use serde_json::json;

use super::{Call, health};
use crate::engine::Engine;
use crate::events::EventFormat;
use crate::http::{Reply, json_reply};

/// SGLang's form.
pub(super) async fn sglang(engine: &Engine) -> Reply {
    health::scheduler_answers(engine).await;
    let incarnation = engine.incarnation();
    let config = &engine.config;
    let first = incarnation.ranks.first();
    let events = first.and_then(|rank| rank.endpoint.as_ref()).map(|endpoint| {
        json!({
            "publisher": "zmq",
            "endpoint": endpoint,
            "replay_endpoint": first.and_then(|rank| rank.replay_endpoint.clone()),
            "topic": config.events.topic,
            "buffer_steps": config.events.buffer_steps,
        })
        .to_string()
    });
    let (root, costs, slots) = (
        config.model_root(),
        config.timing.costs(),
        config.scheduler.max_num_seqs,
    );
    let together = if config.is_lockstep() { config.ranks() } else { 1 };
    let mut info = json!({
        "version": config.events.event_format.engine_version(),
        "model_path": root,
        "tokenizer_path": root,
        "served_model_name": config.model,
        "reasoning_parser": null,
        "stream_response_default_include_usage": config.responses.default_include_usage,
        "page_size": config.cache.block_size,
        // Replicas are independent, and the ranks of data-parallel attention are in lockstep.
        "dp_size": config.ranks() / together,
        "attn_dp_size": together,
        "pp_size": costs.stages,
        "speculative_algorithm": (costs.drafts > 0).then_some("EAGLE"),
        "speculative_num_draft_tokens": (costs.drafts > 0).then_some(costs.drafts + 1),
        "stream_interval": config.responses.stream_interval,
        "context_length": config.max_model_len,
        "max_running_requests": slots * together,
        "internal_states": vec![json!({"effective_max_running_requests_per_dp": slots}); config.ranks() as usize],
        "chunked_prefill_size": config.scheduler.max_batched_tokens,
        "max_total_num_tokens": u64::from(config.gpu_blocks() - 1) * u64::from(config.cache.block_size),
        "kv_events_config": events,
        "kv_events": first.and_then(|rank| rank.endpoint.as_ref()).map(|_| {
            json!({"publisher": "zmq", "block_size": config.cache.block_size, "dp_size": config.ranks()})
        }),
    });
    if config.events.event_format == EventFormat::Sglang1_0_1 {
        let keeps = engine.tokens.keeps_later_system(ChatRules::Sglang(SglangRelease::V1_0));
        info["supports_inline_system"] = keeps.is_ok_and(|keeps| keeps).into();
    }
    json_reply(StatusCode::OK, &info)
}

/// vLLM's form, with the fields that describe the shape of the engine.
pub(super) fn vllm(engine: &Engine, call: &Call) -> Reply {
    let (config, costs) = (&engine.config, engine.config.timing.costs());
    let size = config.first_rank + config.ranks();
    let as_json = call.query.split('&').any(|pair| pair == "config_format=json");
    let shown = match as_json {
        true => json!({
            "parallel_config": {
                "data_parallel_size": size,
                "data_parallel_size_local": config.ranks(),
                "data_parallel_master_ip": "127.0.0.1",
                "pipeline_parallel_size": costs.stages,
                "is_moe_model": config.is_lockstep(),
            },
            "scheduler_config": {
                "max_num_seqs": config.scheduler.max_num_seqs,
                "max_num_batched_tokens": config.scheduler.max_batched_tokens,
                "stream_interval": config.responses.stream_interval,
                "enable_prefill_hold": config.scheduler.prefill_hold,
            },
            "speculative_config": (costs.drafts > 0).then(|| json!({"num_speculative_tokens": costs.drafts})),
        }),
        false => json!(format!(
            "model='{}', pipeline_parallel_size={}, data_parallel_size={size}",
            config.model_root(),
            costs.stages
        )),
    };
    json_reply(
        StatusCode::OK,
        &json!({"vllm_config": shown, "vllm_env": {}, "system_env": {}}),
    )
}
