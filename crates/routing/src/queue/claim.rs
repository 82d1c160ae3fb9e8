//! Who sends a request, and what it may wait for.

use crate::{ChoiceError, Micros};

/// Names a waiting request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct QueueId(pub(crate) u64);

/// Who sends a request, and what it may wait for. Times count from its arrival.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Claim {
    /// The tenant, as any number.
    pub tenant: u64,
    /// Whose part of the queue's limits it takes. Several tenants can have one owner.
    pub owner: u64,
    /// The tenant's weight, from 1.
    pub weight: u32,
    /// Higher classes go first.
    pub class: i32,
    /// Time within which it should have its first token. Requests that can still meet it go first.
    pub target: Option<Micros>,
    /// Mean time that its response should take for each later token.
    pub token_target: Option<Micros>,
    /// Whether it is refused instead of waiting beyond its target.
    pub is_sheddable: bool,
    /// Whether its keys are incomplete only this time, so that it may belong to a conversation without showing that.
    pub is_unrecognised: bool,
    /// Whether an earlier attempt has had its turn. It then goes at once, and its tenant is charged again.
    pub is_retry: bool,
    /// Time within which it needs its first token, or is refused.
    pub deadline: Option<Micros>,
    /// Time after which it is no longer held for the working set.
    pub max_wait: Micros,
    /// Time for which it has waited before this offer.
    pub waited: Micros,
    /// Memory that it holds while it waits.
    pub bytes: u64,
}

impl Default for Claim {
    fn default() -> Self {
        Self {
            tenant: 0,
            owner: 0,
            weight: 1,
            class: 0,
            target: None,
            token_target: None,
            is_sheddable: false,
            is_unrecognised: false,
            is_retry: false,
            deadline: None,
            max_wait: Micros(u64::MAX),
            waited: Micros(0),
            bytes: 0,
        }
    }
}

/// Why a request is refused. The times of the first three say when the queue will have emptied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// Its first token would come after its deadline.
    Deadline(Micros),
    /// It is sheddable, and would wait beyond its target.
    Shed(Micros),
    /// The queue is full.
    Full(Micros),
    /// No worker can serve it.
    NoWorker(ChoiceError),
    /// Engines have died with it. It is refused for this much longer.
    Quarantined(Micros),
}

/// Why a request may go to an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exit {
    /// It is the first in order that fits a worker.
    Turn,
    /// It uses the share of overdue requests.
    Overdue,
    /// It has its turn, and begins a conversation without room in the working set.
    HoldEnded,
    /// The router stops.
    Shutdown,
}

/// Why a request waits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum WaitReason {
    /// The engines have enough to do.
    #[strum(serialize = "engines_busy")]
    Busy,
    /// Its prompt would evict those of conversations that are about to be continued.
    WorkingSet,
    /// Its pool has no engine. It then waits outside of the routing core.
    NoEngine,
}

impl WaitReason {
    /// All reasons.
    pub const ALL: [Self; 3] = [Self::Busy, Self::WorkingSet, Self::NoEngine];

    /// The name in logs, metrics and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}
