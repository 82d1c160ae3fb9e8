//! The revision of a worker, as its agent has registered it.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::NonZeroU32;
use std::sync::Arc;

/// Everything that must be equal for one engine to use the KV blocks of another.
#[derive(Clone)]
pub(crate) struct Revision {
    /// For people.
    pub text: Arc<str>,
    /// A hash of the text, for comparisons.
    pub id: NonZeroU32,
}

impl Revision {
    pub(crate) fn new(text: &str) -> Self {
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        Self {
            text: text.into(),
            id: NonZeroU32::new((hasher.finish() >> 32) as u32).unwrap_or(NonZeroU32::MIN),
        }
    }
}
