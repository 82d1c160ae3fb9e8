//! The revision of a worker, as its agent has registered it.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::NonZeroU32;
use std::sync::Arc;

use crate::fleet::pool::Worker;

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

impl Worker {
    /// `None` if its revision is unknown.
    pub(crate) fn revision_id(&self) -> Option<NonZeroU32> {
        self.revision.as_ref().map(|revision| revision.id)
    }

    /// Whether KV blocks may move between the two. An unknown revision may be any.
    pub(crate) fn shares_revision(&self, other: &Self) -> bool {
        let known = self.revision_id().zip(other.revision_id());
        known.is_none_or(|(own, other)| own == other)
    }
}
