//! The kinds of requests that an engine takes.

use cairn_index::EngineType;

use crate::api::Api;
use crate::dialects;

/// The requests that an engine's API takes. vLLM calls embeddings, scores and classes *pooling*.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tasks {
    /// The engine shows no sign of pooling.
    Generation,
    /// The engine generates no text.
    Pooling,
    /// The engine has the routes of both, so only its requests show the kind of model.
    Both,
}

impl Tasks {
    /// Asks an engine. Sends no prompt.
    pub async fn read<A: Api>(api: &A, engine_type: EngineType) -> Self {
        dialects::read_tasks(api, engine_type).await
    }
}
