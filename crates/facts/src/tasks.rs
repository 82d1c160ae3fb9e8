//! The kinds of requests that an engine takes.

use cairn_index::EngineType;

use crate::api::{Api, Effort, Route};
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

    /// Whether a server of no known family has routes for embeddings or reranks, and none that generates. That is a server for
    /// encoder models, which keep no KV between requests. `None` if it doesn't answer. Sends no prompt.
    pub async fn are_of_an_encoder<A: Api>(api: &A) -> Option<bool> {
        let has_route = async |path| match api.get(Route::new(path, Effort::Small), &mut |_| ()).await {
            Ok(()) => Some(true),
            Err(error) => A::status(&error).map(|status| status != 404),
        };
        let pools =
            has_route("/v1/embeddings").await? || has_route("/rerank").await? || has_route("/v1/rerank").await?;
        Some(pools && !has_route("/v1/chat/completions").await? && !has_route("/v1/completions").await?)
    }
}
