//! The settings that a Pod's annotation gives its engines, in place of those in `[kubernetes.engine]`.

use serde::Deserialize;

use crate::config::{EngineConfig, EngineTypeConfig, EventsConfig};

/// Annotation with settings as a JSON object.
pub(super) const SETTINGS_ANNOTATION: &str = "cairn/engine";

/// The keys of `[[engine]]` that differ between models and have no label. Whoever creates a Pod must not choose the
/// agent's files, nor an address to which routers send requests.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PodSettings {
    stages: Option<u32>,
    unindexed_store: Option<bool>,
    max_num_seqs: Option<u32>,
    ranks: Option<u32>,
    multimodal: Option<bool>,
    block_size: Option<u32>,
    engine_block_size: Option<u32>,
    events: Option<EventsConfig>,
    kind: Option<EngineTypeConfig>,
    pool: Option<String>,
    revision_only: Option<bool>,
}

/// `common`, with the settings in the annotation's `text`.
pub(super) fn with_annotation(common: &EngineConfig, text: &str) -> Result<EngineConfig, String> {
    let invalid = |fault: &str| format!("its annotation {SETTINGS_ANNOTATION} is invalid: {fault}");
    let own: PodSettings = serde_json::from_str(text)
        .map_err(|error| invalid(&format!(r#"{error}; write JSON such as {{"stages": 4}}"#)))?;
    if let Some(EventsConfig::At(at)) = &own.events {
        let is_own = |endpoint: &String| endpoint.starts_with("tcp://*:");
        if at.bind || !is_own(&at.endpoint) || !at.replay_endpoint.iter().all(is_own) {
            return Err(invalid(
                "`events` must name sockets of the Pod itself, such as tcp://*:5557, without `bind`",
            ));
        }
    }
    let common = common.clone();
    Ok(EngineConfig {
        stages: own.stages.or(common.stages),
        unindexed_store: own.unindexed_store.unwrap_or(common.unindexed_store),
        max_num_seqs: own.max_num_seqs.or(common.max_num_seqs),
        ranks: own.ranks.or(common.ranks),
        multimodal: own.multimodal.unwrap_or(common.multimodal),
        block_size: own.block_size.unwrap_or(common.block_size),
        engine_block_size: own.engine_block_size.or(common.engine_block_size),
        events: own.events.unwrap_or(common.events),
        kind: own.kind.unwrap_or(common.kind),
        pool: own.pool.unwrap_or(common.pool),
        revision_only: own.revision_only.unwrap_or(common.revision_only),
        ..common
    })
}
