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
