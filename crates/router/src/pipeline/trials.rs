//! The router's part in `cairn trial`: which side routes, and the outcome of each request.
//!
//! Without a trial, a request reads one flag. The protocol is in [`crate::trial`].

pub(crate) mod lease;
pub(crate) mod participant;
mod stream_meter;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use lease::Lease;

/// A trial is remembered for this time after ending. The estimates of demand have forgotten the trial's slices by then.
const AFTERMATH: Duration = Duration::from_secs(120);

/// The trials of a router, at most one for each pool.
#[derive(Default)]
pub(crate) struct Trials {
    has_any: AtomicBool,
    by_pool: Mutex<HashMap<String, Arc<Lease>>>,
}

impl Trials {
    /// The trial that runs on a pool.
    pub(crate) fn running(&self, pool: &str, now: Instant) -> Option<Arc<Lease>> {
        self.recent(pool, now).filter(|lease| lease.holds(now))
    }

    /// The pool's running or recently ended trial.
    pub(crate) fn recent(&self, pool: &str, now: Instant) -> Option<Arc<Lease>> {
        if !self.has_any.load(Ordering::Relaxed) {
            return None;
        }
        let mut all = self.by_pool.lock();
        all.retain(|_, lease| now < lease.end() + AFTERMATH);
        self.has_any.store(!all.is_empty(), Ordering::Relaxed);
        all.get(pool).cloned()
    }

    /// The pool of the running trial with this id.
    pub(crate) fn pool_of(&self, id: u64, now: Instant) -> Option<String> {
        let all = self.by_pool.lock();
        let found = all.iter().find(|(_, lease)| lease.id == id && lease.holds(now));
        found.map(|(pool, _)| pool.clone())
    }

    /// The pool's running trial. Starts `new` if no trial runs.
    pub(crate) fn running_or(&self, pool: &str, now: Instant, new: Lease) -> Arc<Lease> {
        let mut all = self.by_pool.lock();
        if let Some(running) = all.get(pool).filter(|lease| lease.holds(now)) {
            return Arc::clone(running);
        }
        tracing::info!(pool, "trial started");
        let new = Arc::new(new);
        all.insert(pool.to_owned(), Arc::clone(&new));
        self.has_any.store(true, Ordering::Relaxed);
        new
    }
}
