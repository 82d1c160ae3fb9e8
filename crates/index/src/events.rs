//! What has happened to the fleet by itself: findings that lasted, and engines that came and went.
//!
//! Events have a list of their own, so that no number of them displaces an operator's change.

use std::collections::VecDeque;
use std::sync::Arc;

/// Maximum number of events that the index lists.
pub const EVENTS_MAX: usize = 2_000;

/// What has happened. The numbers are stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EventKind {
    /// Routers began to report a finding.
    FindingBegan = 0,
    /// The finding reached further workers, or changed its severity.
    FindingSpread = 1,
    /// No router reports the finding any more.
    FindingEnded = 2,
    /// Engines were registered.
    EnginesJoined = 3,
    /// Engines were removed by their agents, or after a drain.
    EnginesLeft = 4,
    /// Engines were removed because their agents had fallen silent, and nobody had drained them.
    EnginesLost = 5,
}

impl EventKind {
    /// All kinds, at the positions of their numbers.
    pub const ALL: [Self; 6] = [
        Self::FindingBegan,
        Self::FindingSpread,
        Self::FindingEnded,
        Self::EnginesJoined,
        Self::EnginesLeft,
        Self::EnginesLost,
    ];

    /// The name in output and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::FindingBegan => "finding_began",
            Self::FindingSpread => "finding_spread",
            Self::FindingEnded => "finding_ended",
            Self::EnginesJoined => "engines_joined",
            Self::EnginesLeft => "engines_left",
            Self::EnginesLost => "engines_lost",
        }
    }
}

/// One event of one pool. Its texts are [plain](crate::Change::plain).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    /// When it happened, by the leader's clock, in ms since the Unix epoch. It may be listed after later events.
    pub at_ms: u64,
    /// What has happened.
    pub kind: EventKind,
    /// Empty for a finding about routers.
    pub pool: String,
    /// The finding's check; empty for engines.
    pub check: String,
    /// The number of engines or findings that the event stands for.
    pub count: u32,
    /// The pool's engines after some have left, or the most after some have joined. For a loss, the engines before it, or 0 if it has as many again.
    pub engines: u32,
    /// The first names, and a finding's problem.
    pub detail: String,
}

/// The latest events, in the order of their commits. Clones share the list.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Events(Arc<VecDeque<Event>>);

impl Events {
    /// The events, the first committed one first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &Event> + ExactSizeIterator {
        self.0.iter()
    }

    /// Whether there is no event.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn push(&mut self, event: Event) {
        let events = Arc::make_mut(&mut self.0);
        if events.len() == EVENTS_MAX {
            events.pop_front();
        }
        events.push_back(event);
    }
}
