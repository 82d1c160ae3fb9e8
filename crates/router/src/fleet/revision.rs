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
}

impl Revision {
    /// Agents notice new weights seconds later than routers, and each at another time. An agent or the index may also be down.
    pub(super) fn present(registered: &str, engine: &Engine) -> Self {
        let updated = engine.served().zip(engine.settings()).and_then(|(served, settings)| {
            // The agent reads the settings more often than the router. So what only they show stays as registered.
            if served.present.model_path.is_none() && settings.fallback.model_path.is_some() {
                return None;
            }
            let model = served.root.as_deref()?;
            let version = served.present.weights.as_deref();
            let weights = version.map(|version| settings.weights(Some(version)));
            Some(cairn_index::Revision::with_weights(registered, model, weights))
        });
        Self::new(updated.as_deref().unwrap_or(registered))
    }

    pub(crate) fn new(text: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        Self {
            text: text.into(),
            id: NonZeroU32::new((hasher.finish() >> 32) as u32).unwrap_or(NonZeroU32::MIN),
        }
    }
}
