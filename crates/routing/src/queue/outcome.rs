//! Why a request waits, is dispatched or is rejected.

use crate::{ChoiceError, Micros};

/// Names a waiting request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct QueueId(pub(crate) u64);

/// Why a request is rejected. The first three variants hold the estimated time until the queue is empty.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The first token would come after the deadline.
    Deadline(Micros),
    /// The request is sheddable, and would wait beyond the TTFT SLO.
    Shed(Micros),
    /// The queue is full.
    Full(Micros),
    /// No worker can serve the request.
    NoWorker(ChoiceError),
    /// Engines have died while serving the request. The value is the remaining quarantine time.
    Quarantined(Micros),
}

/// Why a request may go to an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exit {
    /// The request is the first in dispatch order that a worker admits.
    Turn,
    /// The request goes out of order, using the share for overdue requests.
    Overdue,
    /// The request is the first in order, and begins a conversation without admission to the working set.
    HoldEnded,
    /// The router stops.
    Shutdown,
}

/// Why a request waits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum WaitReason {
    /// The engines have no capacity.
    #[strum(serialize = "engines_busy")]
    Busy,
    /// The prompt would evict the cache of conversations that are about to continue.
    WorkingSet,
    /// The pool has no engine. The request then waits outside the routing core.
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
