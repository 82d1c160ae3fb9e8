//! Validates messages that aren't converted to a type of the index.

use super::{WireError, count, limits};
use crate::v1;

/// Checks the number of batches and renewals in a push message. The conversion of each batch checks the content.
///
/// # Errors
/// [`WireError::TooMany`], with the field.
pub fn check_push(push: &v1::PushRequest) -> Result<(), WireError> {
    count("batches", push.batches.len(), limits::PUSH_BATCHES_MAX)?;
    count("renew", push.renew.len(), limits::PUSH_RENEWALS_MAX)
}

/// Checks load reports and reservations before storing or relaying.
///
/// # Errors
/// [`WireError`], with the first invalid field.
pub fn check_soft(frames: &v1::SoftFrames) -> Result<(), WireError> {
    count("frames", frames.frames.len(), limits::SOFT_FRAMES_MAX)?;
    for frame in &frames.frames {
        match frame.frame.as_ref().ok_or(WireError::Missing { field: "frame" })? {
            v1::soft_frame::Frame::Load(load) => check_load(load)?,
            v1::soft_frame::Frame::Router(router) => check_router(router)?,
            v1::soft_frame::Frame::Reused(reused) => check_reused(reused)?,
        }
    }
    Ok(())
}

fn check_name(field: &'static str, value: &str) -> Result<(), WireError> {
    if value.is_empty() {
        return Err(WireError::Missing { field });
    }
    if value.len() > limits::NAME_BYTES_MAX {
        return Err(WireError::TooLong {
            field,
            len: value.len(),
            max: limits::NAME_BYTES_MAX,
        });
    }
    Ok(())
}

/// Checks a report of reused blocks.
///
/// # Errors
/// [`WireError::TooMany`] if the report has more keys than the longest prompt has blocks.
pub fn check_reused(reused: &v1::Reused) -> Result<(), WireError> {
    let end_keys = reused.end.as_ref().map_or(0, |end| end.keys.len());
    count("reused.end.keys", end_keys, limits::REUSED_KEYS_MAX)?;
    count("reused.keys", reused.keys.len(), limits::REUSED_KEYS_MAX)
}

fn check_load(load: &v1::LoadReport) -> Result<(), WireError> {
    check_name("load.source", &load.source)?;
    count(
        "load.running_adapters",
        load.running_adapters.len(),
        limits::RUNNING_ADAPTERS_MAX,
    )?;
    for name in &load.running_adapters {
        check_name("load.running_adapters", name)?;
    }
    if !(0.0..=1.0).contains(&load.kv_usage) {
        let reason = format!("{} is outside 0 to 1", load.kv_usage);
        return Err(WireError::Invalid {
            field: "load.kv_usage",
            reason,
        });
    }
    Ok(())
}

fn check_router(router: &v1::RouterFrame) -> Result<(), WireError> {
    check_name("router.router", &router.router)?;
    count("router.workers", router.workers.len(), limits::RESERVATIONS_MAX)?;
    for worker in &router.workers {
        count("router.workers.slack", worker.slack.len(), limits::SLACK_CLASSES_MAX)?;
        for slack in &worker.slack {
            count("router.workers.slack.harm", slack.harm.len(), limits::HARMS_MAX)?;
        }
    }
    count("router.prefixes", router.prefixes.len(), limits::PREFIXES_MAX)?;
    count("router.turns", router.turns.len(), limits::TURNS_MAX)?;
    count("router.queues", router.queues.len(), limits::QUEUES_MAX)?;
    // The name is empty while the model of a pool is unknown.
    for queue in router.queues.iter().filter(|queue| !queue.pool.is_empty()) {
        check_name("router.queues.pool", &queue.pool)?;
    }
    let awaited = router.queues.iter().map(|queue| queue.awaited.len()).sum();
    count("router.queues.awaited", awaited, limits::RESERVATIONS_MAX)?;
    count("router.classes", router.classes.len(), limits::CLASS_LOADS_MAX)?;
    for load in &router.classes {
        count("router.classes.peaks", load.peaks.len(), limits::RESERVATIONS_MAX)?;
    }
    count("router.hand_overs", router.hand_overs.len(), limits::HAND_OVERS_MAX)?;
    count("router.media_sizes", router.media_sizes.len(), limits::MEDIA_SIZES_MAX)?;
    count("router.deaths", router.deaths.len(), limits::DEATHS_MAX)?;
    let notes = router.notes.as_ref().map_or(0, prost::Message::encoded_len);
    count("router.notes", notes, limits::NOTES_BYTES_MAX)?;
    let keys = router.prefixes.iter().map(|prefix| prefix.keys.len()).sum();
    count("router.prefixes.keys", keys, limits::PREFIX_KEYS_MAX)?;
    for prefix in &router.prefixes {
        if prefix.stride == 0 {
            let reason = "0; use 1 or more".to_owned();
            return Err(WireError::Invalid {
                field: "router.prefixes.stride",
                reason,
            });
        }
        if prefix.ttl_ms > limits::PREFIX_TTL_MS_MAX {
            let reason = format!(
                "{} ms, but at most {} are allowed",
                prefix.ttl_ms,
                limits::PREFIX_TTL_MS_MAX
            );
            return Err(WireError::Invalid {
                field: "router.prefixes.ttl_ms",
                reason,
            });
        }
    }
    Ok(())
}
