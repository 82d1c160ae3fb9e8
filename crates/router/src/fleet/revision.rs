//! A worker's revision as registered by the agent, with the engine's current weights.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::NonZeroU32;
use std::sync::Arc;

use super::engines::Engine;

/// Everything that must be equal for one engine to use the KV blocks of another.
#[derive(Clone, PartialEq)]
pub(crate) struct Revision {
    /// For people.
    pub text: Arc<str>,
    /// A hash of the text, for comparisons.
    pub id: NonZeroU32,
    pub parts: Arc<cairn_index::Revision>,
}

impl Revision {
    /// Agents notice new weights seconds later than routers, and each at another time. An agent or the index may also be down.
    pub(super) fn present(registered: &str, engine: &Engine) -> Self {
        let mut parts = cairn_index::Revision::parse(registered);
        let Some((served, settings)) = engine.served().zip(engine.settings()) else {
            return Self::new(registered);
        };
        // The agent reads the settings more often than the router. So what only they show stays as registered.
        let is_only_in_settings = served.present.model_path.is_none() && settings.fallback.model_path.is_some();
        // A revision without a model is only a name.
        let Some(model) = served
            .root
            .as_deref()
            .filter(|_| !is_only_in_settings && !parts.model.is_empty())
        else {
            return Self::new(registered);
        };

        model.trim_end_matches('/').clone_into(&mut parts.model);
        if let Some(version) = &served.present.weights {
            parts.weights = settings.weights(Some(version));
        }
        Self::new(&parts.to_string())
    }

    pub(crate) fn new(text: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        Self {
            text: text.into(),
            id: NonZeroU32::new((hasher.finish() >> 32) as u32).unwrap_or(NonZeroU32::MIN),
            parts: Arc::new(cairn_index::Revision::parse(text)),
        }
    }
}
