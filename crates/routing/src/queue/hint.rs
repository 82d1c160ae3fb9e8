//! Says when a request that waits for one worker is worth a new decision, like the queueing hints of Kubernetes' scheduler.
//!
//! A decision rates all workers, so its cost grows with the pool. A request that has declined the free workers gets the next one
//! when its own worker has room for it, or one that has as much of its prompt cached. Other workers can become better too. It looks
//! at those again after a time that grows with the requests before it.

use cairn_index::WorkerId;

use super::fit::Part;
use crate::Micros;

/// Time after which the first requests for a worker are compared with the other workers again.
const REVIEW_AFTER: Micros = Micros::from_ms(250);
/// That time is added once more for each so many requests that wait for the same worker first.
const REQUESTS_PER_REVIEW: u32 = 4;
/// It is also multiplied by the number of a request's decisions, up to one for each so many workers.
const WORKERS_PER_REVIEW: u64 = 64;

/// What a request waits for, by its latest decision.
#[derive(Clone, Copy, Debug)]
pub(super) struct Hint {
    pub(super) worker: WorkerId,
    /// Whether that worker is only to generate its response.
    is_for_response: bool,
    /// When it declined the other workers; `None` if it hasn't had its turn.
    declined: Option<Micros>,
    declines: u32,
}

impl Hint {
    /// The request prefers a worker, and takes its turn when any has room.
    pub(super) fn any(worker: WorkerId) -> Self {
        Self {
            worker,
            is_for_response: false,
            declined: None,
            declines: 0,
        }
    }

    /// The request has had its turn, and waits for a worker to do this `part`.
    pub(super) fn only(self, now: Micros, worker: WorkerId, part: Part) -> Self {
        Self {
            worker,
            is_for_response: part == Part::Response,
            declined: Some(now),
            declines: self.declines.saturating_add(1),
        }
    }

    /// The part that its worker is to do, if it has a prompt of this kind.
    pub(super) fn part(&self, prompt: Part) -> Part {
        if self.is_for_response { Part::Response } else { prompt }
    }

    /// Whether it still waits only for its worker. So many requests are `ahead` of it there, and the pool has so many `workers`.
    pub(super) fn holds(&self, now: Micros, ahead: u32, workers: u64) -> bool {
        let backoff = u64::from(self.declines).min(1 + workers / WORKERS_PER_REVIEW);
        let review_us = REVIEW_AFTER.0 * u64::from(1 + ahead / REQUESTS_PER_REVIEW) * backoff;
        self.declined.is_some_and(|at| now.since(at).0 < review_us)
    }
}
