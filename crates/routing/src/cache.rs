//! A router's knowledge of the engines' caches in addition to the index.

pub(crate) mod contradictions;
pub(crate) mod conversations;
pub(crate) mod hand_over;
pub(crate) mod history;
pub(crate) mod hot_prefixes;
pub(crate) mod inferred_stores;
mod learned_capacity;
pub(crate) mod no_hit;
pub(crate) mod overlay;
pub(crate) mod prediction_error;
pub(crate) mod recency;
pub(crate) mod reported_misses;

use crate::Slot;
use conversations::Conversations;
use history::History;
use hot_prefixes::HotPrefixes;
use inferred_stores::InferredStores;
use overlay::{Overlay, OverlayLimits, SpeculativeBlocks};

/// Limits for prefixes that requests in flight are computing: a few seconds' worth at thousands of requests per second.
const SPECULATIVE: OverlayLimits = OverlayLimits {
    entries: 8_192,
    keys: 262_144,
};

/// Whether the router's view of the index is up to date.
///
/// The router's status JSON contains the variant names in lowercase, so the variants can't be renamed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ViewState {
    /// The feed is connected and the view is up to date.
    #[default]
    Current,
    /// The feed is disconnected. Decisions use the last view and the prefixes that this router has sent since.
    Last,
    /// The router has no view yet.
    Absent,
}

#[derive(Debug)]
pub(crate) struct Caches {
    pub(crate) view: ViewState,
    pub(crate) speculative: Overlay,
    pub(crate) approximate: History,
    /// Scratch buffers for lookups in the two overlays, valid only during a decision.
    pub(crate) found: [SpeculativeBlocks; 2],
    pub(crate) hot_prefixes: HotPrefixes,
    pub(crate) conversations: Conversations,
    pub(crate) stores: InferredStores,
}

impl Caches {
    pub(crate) fn new() -> Self {
        Self {
            view: ViewState::Current,
            speculative: Overlay::new(SPECULATIVE),
            approximate: History::default(),
            found: Default::default(),
            hot_prefixes: HotPrefixes::default(),
            conversations: Conversations::default(),
            stores: InferredStores::default(),
        }
    }

    pub(crate) fn forget(&mut self, slot: Slot) {
        self.speculative.withdraw_worker(slot);
        self.approximate.withdraw_worker(slot);
    }
}
