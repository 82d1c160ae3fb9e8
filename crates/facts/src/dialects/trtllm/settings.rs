//! The settings of TensorRT-LLM: `/server_info` has the sizes, and `/openapi.json` names the handler of chats.

use crate::api::{Api, Effort, ReadError, Route, count};
use crate::cache::CacheFacts;
use crate::metrics::EngineMetrics;
use crate::models::Models;
use crate::settings::Settings;

const SERVER_INFO: Route = Route::new("/server_info", Effort::Scheduler);
const OPENAPI: Route = Route::new("/openapi.json", Effort::Large);
/// The default of `tokens_per_block`. Older releases don't report the setting.
const DEFAULT_BLOCK_SIZE: u32 = 32;

pub(in crate::dialects) async fn read_settings<A: Api>(
    api: &A,
    metrics: &EngineMetrics,
    _before: Option<&Settings>,
) -> Result<Settings, ReadError<A::Error>> {
    let version = Settings::read_version(api).await?.version;
    let info = SERVER_INFO.optional_json(api).await?;
    let shown = metrics.ranks.get(&0).cloned().unwrap_or_default();
    let slots_of_rank = count(&info["max_batch_size"]).unwrap_or(0);
    Ok(Settings {
        version,
        ranks: [0].into(),
        // Only the metrics show the ranks of attention DP. Without them, the slots are unknown.
        slots: slots_of_rank.saturating_mul(shown.joined_ranks),
        cache: CacheFacts {
            block_size: count(&info["tokens_per_block"])
                .or(shown.block_size)
                .unwrap_or(DEFAULT_BLOCK_SIZE),
            blocks: shown.blocks.unwrap_or(0),
            prefix_caching: shown.prefix_caching,
            ..CacheFacts::default()
        },
        model_obeys_salt: !uses_harmony(api).await?,
        ..Settings::default()
    })
}

/// Whether chats go to the handler for gpt-oss. If a proxy hides the list of routes, only the model's name tells.
async fn uses_harmony<A: Api>(api: &A) -> Result<bool, ReadError<A::Error>> {
    let routes = OPENAPI.optional_json(api).await?;
    if let Some(handler) = routes["paths"]["/v1/chat/completions"]["post"]["operationId"].as_str() {
        return Ok(handler.starts_with("chat_harmony"));
    }
    let names = Models::read(api).await?.names;
    Ok(names.iter().any(|name| name.to_lowercase().contains("gpt-oss")))
}
