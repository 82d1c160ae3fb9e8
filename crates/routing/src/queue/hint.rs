//! Says when a waiting request is worth a new decision, like the [queueing hints] of Kubernetes' scheduler.
//!
//! A decision rates all workers, so its cost grows with the pool. A request that has declined the free workers waits for its chosen
//! worker, or for one with as much of its prompt cached. Other workers can become better too, so the hint expires.
//!
//! [queueing hints]: https://kubernetes.io/docs/concepts/scheduling-eviction/scheduling-framework/#queueinghint

use cairn_index::WorkerId;

use super::fit::Part;
use crate::Micros;

/// A hint expires after this time if its request is among the first for its worker.
const REVIEW_AFTER: Micros = Micros::from_ms(250);
/// Every four requests that wait for the same worker first add that time once more.
const REQUESTS_PER_REVIEW: u32 = 4;

/// The worker that a request waits for, by its latest decision.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueingHint {
    pub(super) worker: WorkerId,
    /// What that worker is to do.
    pub(super) part: Part,
    /// When the request declined the other workers; `None` if it hasn't been offered any.
    declined: Option<Micros>,
}

impl QueueingHint {
    /// The request prefers a worker, and gets a new decision as soon as any worker admits it.
    pub(super) fn any(worker: WorkerId) -> Self {
        Self {
            worker,
            part: Part::Prompt,
            declined: None,
        }
    }

    /// The request has declined the free workers, and waits for this one.
    pub(super) fn only(now: Micros, worker: WorkerId, part: Part) -> Self {
        Self {
            worker,
            part,
            declined: Some(now),
        }
    }

    /// Whether the request still waits only for its worker. `ahead` is the number of requests that wait for that worker first.
    pub(super) fn holds(&self, now: Micros, ahead: u32) -> bool {
        let review_us = REVIEW_AFTER.0 * u64::from(1 + ahead / REQUESTS_PER_REVIEW);
        self.declined.is_some_and(|at| now.since(at).0 < review_us)
    }
}
