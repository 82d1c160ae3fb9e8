//! Says when a waiting request is worth a new decision, like the [queueing hints] of Kubernetes' scheduler.
//!
//! A decision costs far more CPU time than an admission check. So a request that has declined the free workers
//! waits for the chosen worker, or for a worker with an equally long cache hit. Other workers can become better too, so
//! the hint expires.
//!
//! [queueing hints]: https://kubernetes.io/docs/concepts/scheduling-eviction/scheduling-framework/#queueinghint

use cairn_index::WorkerId;

use super::fit::Part;
use crate::Micros;

/// Base lifetime of a hint.
const REVIEW_AFTER: Micros = Micros::from_ms(250);
/// The same in a large pool, where some worker is always free: with disaggregation, a decode worker.
const REVIEW_AFTER_IN_LARGE_POOL: Micros = Micros::from_ms(1_000);
/// A hint lasts another base lifetime for every four requests ahead at the same worker.
const REQUESTS_PER_REVIEW: u32 = 4;

/// The worker that a request waits for, by the latest decision.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueingHint {
    pub(super) worker: WorkerId,
    /// The part of the request that the worker would serve.
    pub(super) part: Part,
    /// When the request declined the other workers; `None` if no worker was offered yet.
    declined: Option<Micros>,
}

impl QueueingHint {
    /// A hint that prefers `worker`, but allows a new decision as soon as any worker admits the request.
    pub(super) fn any(worker: WorkerId) -> Self {
        Self {
            worker,
            part: Part::Prompt,
            declined: None,
        }
    }

    /// A hint for a request that has declined the free workers, and waits for `worker`.
    pub(super) fn only(now: Micros, worker: WorkerId, part: Part) -> Self {
        Self {
            worker,
            part,
            declined: Some(now),
        }
    }

    /// Whether the request still waits only for the hinted worker. `ahead` is the number of requests that wait for that
    /// worker first.
    pub(super) fn holds(&self, now: Micros, ahead: u32, is_large_pool: bool) -> bool {
        let base = if is_large_pool {
            REVIEW_AFTER_IN_LARGE_POOL
        } else {
            REVIEW_AFTER
        };
        let review_us = base.0 * u64::from(1 + ahead / REQUESTS_PER_REVIEW);
        self.declined.is_some_and(|at| now.since(at).0 < review_us)
    }
}
