//! Whether an engine works, is paused or sleeps.

use cairn_index::EngineType;

use crate::api::Api;
use crate::dialects;

/// The path at which NVIDIA NIM's proxy passes on the engine's health.
pub const NIM_HEALTH_PATH: &str = "/v1/health/ready";

/// What a healthy engine does.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Activity {
    /// The engine generates tokens.
    #[default]
    Running,
    /// The engine holds requests, usually for seconds.
    Paused,
    /// The engine has released its memory, perhaps for hours.
    Sleeping,
}

impl Activity {
    /// Reads the activity; `None` if the engine doesn't report any.
    pub async fn read<A: Api>(api: &A, engine_type: EngineType) -> Option<Self> {
        dialects::read_activity(api, engine_type).await
    }
}
