//! Lets requests wait for the first engine of their model. The routing core can't queue them, since only engines have the
//! tokenizer. They have the limits of its queue all the same.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use cairn_routing::{Claim, IN_USE_FOR, Micros, Occupancy, QueueLimits, Refusal};
use parking_lot::Mutex;

use crate::error::ApiError;
use crate::pipeline::choose::routing_core::refused;

/// Time between two looks for an engine.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The requests that found no engine.
pub(crate) struct FirstEngines {
    /// Longest wait; zero if none waits.
    wait: Duration,
    limits: QueueLimits,
    is_stopping: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    occupancy: Occupancy,
    /// By known pool: the waiting requests, and when the last one arrived.
    pools: HashMap<Box<str>, (usize, Instant)>,
}

/// One request's wait. Dropping it frees the place.
pub(crate) struct Vacancy {
    all: Arc<FirstEngines>,
    pool: Box<str>,
    claim: Claim,
    until: Instant,
}

impl FirstEngines {
    pub(crate) fn new(wait: Duration, limits: QueueLimits) -> Self {
        Self {
            wait,
            limits,
            is_stopping: AtomicBool::new(false),
            state: Mutex::default(),
        }
    }

    /// Gives a place to a request whose `error` says that a known pool has no engine. Otherwise returns why it doesn't wait.
    pub(crate) fn join(
        self: &Arc<Self>,
        error: ApiError,
        claim: Claim,
        received: Instant,
    ) -> Result<Vacancy, ApiError> {
        let Some(pool) = error.pool.clone() else {
            return Err(error);
        };
        let State { occupancy, pools } = &mut *self.state.lock();
        let asked = pools.entry(pool.clone()).or_insert((0, received));
        asked.1 = Instant::now();
        let start = Micros(u64::try_from(self.wait.as_micros()).unwrap_or(u64::MAX));
        let wait = Duration::from_micros(start.min(claim.max_wait).0);
        let Some(until) = received.checked_add(wait).filter(|until| asked.1 < *until) else {
            return Err(error);
        };
        if claim.deadline.is_some_and(|deadline| deadline < start) {
            return Err(refused(Refusal::Deadline(start)));
        }
        match self.limits.has_place([&*occupancy], &claim) {
            true => occupancy.add(&claim),
            false if self.limits.refuses => return Err(refused(Refusal::Full(start))),
            false => return Err(error),
        }
        asked.0 += 1;
        Ok(Vacancy {
            all: Arc::clone(self),
            pool,
            claim,
            until,
        })
    }

    /// The number of requests that wait for a pool, and whether one does or has lately found no engine there.
    pub(crate) fn demand(&self, pool: &str) -> (usize, bool) {
        let is_recent = |asked: Instant| asked.elapsed() < Duration::from_micros(IN_USE_FOR.0);
        let found = self.state.lock().pools.get(pool).copied();
        found.map_or((0, false), |(waiting, asked)| {
            (waiting, waiting > 0 || is_recent(asked))
        })
    }

    /// Ends all waits, so that their clients can ask another router.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Release);
    }
}

impl Vacancy {
    /// The pool that it waits for.
    pub(crate) fn pool(&self) -> &str {
        &self.pool
    }

    /// Waits a moment; fails if the wait is over.
    pub(crate) async fn pause(&self) -> Result<(), ApiError> {
        if self.all.is_stopping.load(Ordering::Acquire) {
            let message = "this router is shutting down; send the request to another one";
            return Err(ApiError::unavailable("draining", message));
        }
        let Some(rest) = self.until.checked_duration_since(Instant::now()) else {
            let message = "no engine has become ready for this model in time; retry the request";
            return Err(ApiError::unavailable("no_engine", message).of_pool(&self.pool));
        };
        tokio::time::sleep(rest.min(POLL_INTERVAL)).await;
        Ok(())
    }
}

impl Drop for Vacancy {
    fn drop(&mut self) {
        let mut state = self.all.state.lock();
        state.occupancy.remove(&self.claim);
        if let Some(asked) = state.pools.get_mut(&self.pool) {
            *asked = (asked.0 - 1, Instant::now());
        }
    }
}
