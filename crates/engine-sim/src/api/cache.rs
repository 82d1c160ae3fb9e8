//! Event endpoints, cache resets and sleep mode.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use http::StatusCode;
use serde_json::{Map, Value, json};
use tokio::sync::oneshot;

use super::{Call, Failure, health};
use crate::engine::Engine;
use crate::http::{Reply, json_reply, ok};
use crate::rank::Command;

/// `/kv_event_sources`: the event endpoints of each rank, with the ports that are bound.
pub(crate) fn sources(engine: &Engine) -> Reply {
    let incarnation = engine.incarnation();
    let mut sources = Map::new();
    for (rank, handle) in (engine.config.first_rank..).zip(&incarnation.ranks) {
        let Some(endpoint) = &handle.endpoint else { continue };
        let topic = &engine.config.events.topic;
        let source = json!({"endpoint": endpoint, "replay_endpoint": handle.replay_endpoint, "topic": topic});
        sources.insert(rank.to_string(), source);
    }
    json_reply(StatusCode::OK, &Value::Object(sources))
}

/// `/server_info`: the server arguments and state that SGLang reports.
pub(crate) async fn server_info(engine: &Engine) -> Reply {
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
    let root = config.model_root();
    json_reply(
        StatusCode::OK,
        &json!({
            "version": config.events.event_format.engine_version(),
            "model_path": root,
            "tokenizer_path": root,
            "served_model_name": config.model,
            "stream_response_default_include_usage": config.responses.default_include_usage,
            "page_size": config.cache.block_size,
            // Large models run with data-parallel attention, where each attention rank has a cache of its own.
            "dp_size": 1,
            "attn_dp_size": config.ranks,
            "context_length": config.max_model_len,
            "max_running_requests": config.scheduler.max_num_seqs,
            "chunked_prefill_size": config.scheduler.max_batched_tokens,
            "max_total_num_tokens": u64::from(config.gpu_blocks() - 1) * u64::from(config.cache.block_size),
            "kv_events_config": events,
            "kv_events": first.and_then(|rank| rank.endpoint.as_ref()).map(|_| {
                json!({"publisher": "zmq", "block_size": config.cache.block_size, "dp_size": config.ranks})
            }),
        }),
    )
}

/// `/reset_prefix_cache`: clears the prefix cache of each rank.
pub(crate) async fn reset(engine: &Arc<Engine>, call: &Call) -> Result<Reply, Failure> {
    let (external, preempt) = (
        call.query_flag("reset_external"),
        call.query_flag("reset_running_requests"),
    );
    let done = reset_all(engine, external, preempt).await?;
    let status = if done { StatusCode::OK } else { StatusCode::CONFLICT };
    Ok(json_reply(status, &json!({"success": done})))
}

async fn reset_all(engine: &Engine, external: bool, preempt: bool) -> Result<bool, Failure> {
    let mut done = true;
    for rank in &engine.incarnation().ranks {
        let (reply, result) = oneshot::channel();
        rank.send(Command::Reset {
            external,
            preempt,
            reply,
        })
        .await?;
        done &= result.await.map_err(|_| Failure::EngineStopped)?;
    }
    Ok(done)
}

/// `/sleep` and `/wake_up`. Sleep clears the cache.
pub(crate) async fn sleep(engine: &Arc<Engine>, asleep: bool) -> Result<Reply, Failure> {
    if asleep {
        reset_all(engine, true, true).await?;
    }
    engine.sleeping.store(asleep, Ordering::Relaxed);
    let paused = health::scheduler_pauses(engine);
    engine.broadcast(|| Command::Pause(paused)).await;
    Ok(ok())
}
