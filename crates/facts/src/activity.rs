//! Whether an engine works, is paused or sleeps.

use cairn_index::EngineType;

use crate::api::{Api, Effort, Route};

const IS_PAUSED: Route = Route::new("/is_paused", Effort::Small);
const IS_SLEEPING: Route = Route::new("/is_sleeping", Effort::Small);
const READY: Route = Route::new("/ready", Effort::Small);

/// The path at which NVIDIA NIM's proxy passes on the engine's health.
pub const NIM_HEALTH_PATH: &str = "/v1/health/ready";

/// The path that shows immediately whether an engine's server works. SGLang's `/health` waits for the current scheduler step.
#[must_use]
pub fn health_path(engine_type: EngineType) -> &'static str {
    match engine_type {
        EngineType::Vllm => "/health",
        EngineType::Sglang => "/ping",
    }
}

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
    /// Reads the activity; `None` if the engine doesn't report any. vLLM reports the activity only in development mode.
    pub async fn read<A: Api>(api: &A, engine_type: EngineType) -> Option<Self> {
        match engine_type {
            EngineType::Vllm => {
                let mut seen = None;
                for (route, meaning) in [(IS_PAUSED, Self::Paused), (IS_SLEEPING, Self::Sleeping)] {
                    match route.json(api).await.unwrap_or_default()[&route.path[1..]].as_bool() {
                        Some(true) => return Some(meaning),
                        Some(false) => seen = Some(Self::Running),
                        None => {}
                    }
                }
                seen
            }
            // A healthy engine is unready only while paused.
            EngineType::Sglang => match api.get(READY, &mut |_| ()).await {
                Ok(()) => Some(Self::Running),
                Err(error) => (A::status(&error) == Some(503)).then_some(Self::Paused),
            },
        }
    }
}
