//! Notices that a trainer has aborted all requests of a pool (ADR 27).
//!
//! A trainer sends the abort directly to each engine, so the router only sees a wave of aborted responses. The pool's
//! queue dispatches nothing during a wave. If the wave empties all engines, the queued requests are aborted too.

mod open;
mod wave;

use std::collections::BTreeMap;

use crate::fleet::Fleet;
use crate::{Micros, Ticket};
pub(crate) use open::Key;
use open::Open;
use wave::{GAP_MAX, Wave};

/// The aborts that a router has seen.
#[derive(Debug, Default)]
pub(crate) struct Aborts {
    /// Whether aborts are tracked. Only a trainer's router tracks aborts.
    pub(crate) is_on: bool,
    open: Open,
    pools: BTreeMap<String, PoolAborts>,
}

#[derive(Debug, Default)]
struct PoolAborts {
    wave: Option<Wave>,
    /// All requests that have arrived by this time are aborted.
    aborted_by: Option<Micros>,
    /// The last abort of the latest wave that turned out to consist of single aborts.
    last_single: Option<Micros>,
}

impl Aborts {
    pub(crate) fn on_sent(&mut self, ticket: &Ticket) {
        if self.is_on {
            for worker in ticket.workers() {
                self.open.insert(worker, ticket.key());
            }
        }
    }

    /// An engine has aborted a request. Only the first call for a ticket counts.
    pub(crate) fn on_aborted(&mut self, now: Micros, ticket: &Ticket, fleet: &Fleet) {
        for worker in ticket.workers() {
            let was_open = self.open.remove(worker, ticket.key());
            if !was_open {
                continue;
            }
            let Some(state) = fleet.by_id(worker) else {
                continue;
            };
            let pool = self.pools.entry(state.facts.pool.clone()).or_default();
            // A late response belongs to the abort that is already known.
            if pool.aborted_by < Some(ticket.sent) {
                let follows_singles = pool.last_single.is_some_and(|last| now.since(last) <= GAP_MAX);
                let wave = pool.wave.get_or_insert_with(|| Wave::new(now, follows_singles));
                wave.on_aborted(now, worker, &self.open);
            }
        }
    }

    /// Records the end of a request. `is_served` means that the response is complete.
    pub(crate) fn on_ended(&mut self, ticket: &Ticket, is_served: bool, fleet: &Fleet) {
        for worker in ticket.workers() {
            if self.open.remove(worker, ticket.key())
                && is_served
                && let Some(state) = fleet.by_id(worker)
                && let Some(wave) = self
                    .pools
                    .get_mut(&state.facts.pool)
                    .and_then(|pool| pool.wave.as_mut())
            {
                wave.on_served(worker);
            }
        }
    }

    /// Ends the waves that are over. Returns a pool whose engines were all emptied, and the time of the last abort.
    pub(crate) fn review(&mut self, now: Micros, fleet: &Fleet) -> Option<(String, Micros)> {
        for (name, pool) in &mut self.pools {
            let Some(wave) = &mut pool.wave else { continue };
            if wave.review(now, fleet.states(fleet.pool(name)), &self.open) {
                let last = wave.last;
                (pool.wave, pool.aborted_by, pool.last_single) = (None, Some(last), None);
                return Some((name.clone(), last));
            } else if wave.is_over(now) {
                pool.last_single = pool.wave.take().map(|wave| wave.last);
            }
        }
        None
    }

    pub(crate) fn has_waves(&self) -> bool {
        self.pools.values().any(|pool| pool.wave.is_some())
    }

    /// Whether a wave suspends dispatch in a pool.
    pub(crate) fn holds(&self, pool: &str) -> bool {
        self.pools.get(pool).is_some_and(|pool| pool.wave.is_some())
    }

    /// Whether a wave has ended, or may still end, a request that `arrived` then.
    pub(crate) fn may_abort(&self, pool: &str, arrived: Micros) -> bool {
        let until = |pool: &PoolAborts| pool.wave.as_ref().map(|wave| wave.last).or(pool.aborted_by);
        self.pools.get(pool).and_then(until) >= Some(arrived)
    }
}
