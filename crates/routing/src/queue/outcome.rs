//! Why a request waits, is dispatched or is rejected.

use crate::{ChoiceError, Micros};

/// Names a waiting request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct QueueId(pub(crate) u64);

/// Why a request is rejected. The times of the first three say when the queue will have emptied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// Its first token would come after its deadline.
    Deadline(Micros),
    /// It is sheddable, and would wait beyond its SLO.
    Shed(Micros),
    /// The queue is full.
    Full(Micros),
    /// No worker can serve it.
    NoWorker(ChoiceError),
    /// Engines have died with it. It is rejected for this much longer.
    Quarantined(Micros),
}

/// Why a request may go to an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exit {
    /// It is the first in order that fits a worker.
    Turn,
    /// It uses the share of overdue requests.
    Overdue,
    /// It is the first in order, and begins a conversation without room in the working set.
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
