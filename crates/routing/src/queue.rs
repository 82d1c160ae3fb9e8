//! The requests that wait in a router, in one queue for each pool (ADR 15 and 25).
//!
//! `docs/formulas.md` has the admission rule.
//!
//! | File | Job |
//! |---|---|
//! | `entry`, `limits`, `outcome` | what a waiting request needs, how many may wait, and why requests leave |
//! | `line`, `overdue` | the dispatch order, and the exception for overdue requests |
//! | `view`, `fit`, `allowance`, `headroom` | what a queue sees of the fleet, and whether a worker admits a request |
//! | `scan`, `free_workers`, `reservations`, `hint` | which request is dispatched next |
//! | `pool` | how a request leaves |

mod allowance;
mod deadline;
pub(crate) mod entry;
pub(crate) mod fit;
mod free_workers;
mod headroom;
mod hint;
pub(crate) mod limits;
pub(crate) mod line;
pub(crate) mod outcome;
mod overdue;
pub(crate) mod pool;
pub(crate) mod reservations;
pub(crate) mod scan;
pub(crate) mod view;

use std::collections::BTreeMap;

use crate::fleet::{Fleet, classes::WaitingByClass};
use crate::load::ledger::{Backlog, Ledger};
use crate::{Claim, Decision, Exit, Micros, PoolQueue, QueueId, QueueLimits, Waiting};
use entry::Entry;
use line::Line;
use pool::Queue;
use view::View;

/// Longest time between two scans of the queue. Engines gain capacity without any event, as prefills progress.
pub const DISPATCH_INTERVAL: Micros = Micros::from_ms(20);

/// The queues of all pools, and the shared limits.
#[derive(Debug, Default)]
pub(crate) struct Queues {
    /// `None` while queueing is off.
    pub(crate) limits: Option<QueueLimits>,
    /// The SLOs of the pools that override `limits`.
    pub(crate) targets: BTreeMap<String, crate::Targets>,
    /// See [`crate::Setting::Classes`].
    pub(crate) classes: Vec<(i32, Option<Micros>)>,
    by_pool: BTreeMap<String, Queue>,
    entered: u64,
    /// The last request that has taken a place beyond the limits.
    intruder: Option<Entry>,
}

impl Queues {
    pub(crate) fn of(&mut self, pool: &str) -> &mut Queue {
        if !self.by_pool.contains_key(pool) {
            self.by_pool.entry(pool.to_owned()).or_default().pool = pool.into();
        }
        self.by_pool.get_mut(pool).expect("it was just added")
    }

    pub(crate) fn line(&self, pool: &str) -> Option<&Line> {
        self.by_pool.get(pool).map(Queue::line)
    }

    pub(crate) fn waiting_by_class(&self, pool: &str) -> &WaitingByClass {
        const NONE: &WaitingByClass = &WaitingByClass::new();
        self.line(pool).map_or(NONE, |line| &line.by_class)
    }

    /// Updates a pool's headroom and background.
    pub(crate) fn update_classes(&self, now: Micros, pool: &str, fleet: &mut Fleet) {
        let targets = self
            .targets
            .get(pool)
            .or(self.limits.as_ref().map(|limits| &limits.targets));
        let inherited = targets.and_then(|targets| targets.first_token);
        let with_slo = |&(class, own): &(i32, Option<Micros>)| Some((class, own.or(inherited)?));
        let configured: Vec<_> = self.classes.iter().filter_map(with_slo).collect();
        fleet.update_classes(now, pool, self.waiting_by_class(pool), &configured);
    }

    /// The pools for which requests wait.
    pub(crate) fn lines(&self) -> impl Iterator<Item = (&str, &Line)> {
        let all = self.by_pool.values().map(|queue| (&*queue.pool, queue.line()));
        all.filter(|(_, line)| !line.is_empty())
    }

    /// The pools whose queues are about to begin a scan.
    pub(crate) fn beginning_scans(&self, now: Micros) -> impl Iterator<Item = &str> {
        let queues = self.by_pool.values().filter(move |queue| queue.begins_scan(now));
        queues.map(|queue| &*queue.pool)
    }

    /// Whether any queue's scan is still valid.
    pub(crate) fn has_valid_scan(&self, now: Micros) -> bool {
        self.by_pool.values().any(|queue| queue.has_valid_scan(now))
    }

    /// Call when a worker has been sent a request. The worker may serve several pools.
    pub(crate) fn on_sent(&mut self, view: View<'_>, worker: cairn_index::WorkerId) {
        self.by_pool.values_mut().for_each(|queue| queue.on_sent(view, worker));
    }

    /// The summaries that are sent to the other routers.
    pub(crate) fn summaries(&self, now: Micros) -> impl Iterator<Item = PoolQueue> {
        self.lines().map(move |(pool, _)| self.by_pool[pool].summary(now))
    }

    /// The requests that wait for a pool in all routers.
    pub(crate) fn backlog(&self, now: Micros, pool: &str, ledger: &Ledger) -> Backlog {
        let own = self.line(pool).map(|line| line.backlog).unwrap_or_default();
        ledger.backlog(now, pool, own)
    }

    /// Removes a request. Returns the pool's name and the entry.
    pub(crate) fn remove(&mut self, id: QueueId) -> Option<(String, Entry)> {
        let mut queues = self.by_pool.iter_mut();
        queues.find_map(|(pool, queue)| queue.remove(id).map(|entry| (pool.clone(), entry)))
    }

    /// Creates the entry of a new request, without enqueueing the entry.
    pub(crate) fn entry(&mut self, now: Micros, pool: &str, choice: &Decision, claim: Claim) -> Entry {
        self.entered += 1;
        Entry::new(now, QueueId(self.entered), self.of(pool).flow_of(&claim), choice, claim)
    }

    /// Whether a newly enqueued request may stay. In a full queue, the request can displace another request.
    pub(crate) fn keeps(&mut self, entry: &Entry) -> bool {
        let displaced = self.displaced_by(entry);
        self.intruder = displaced
            .filter(|id| *id != entry.id)
            .and(Some(*entry))
            .or(self.intruder);
        displaced != Some(entry.id)
    }

    /// The request to reject, if the limits are exceeded: the last request of the largest tenant of the lowest class.
    fn displaced_by(&self, new: &Entry) -> Option<QueueId> {
        let limits = self.limits.filter(|limits| limits.refuses)?;
        let owner = new.claim.owner;
        let (by_all, by_owner) = limits.are_exceeded(self.lines().map(|(_, line)| &line.occupancy), owner);
        if !by_all && !by_owner {
            return None;
        }
        let lasts = self.lines().flat_map(|(_, line)| line.last_of_flows(new.id));
        let lasts = lasts.filter(|(_, last)| !by_owner || last.claim.owner == owner);
        lasts.map(|(order, last)| (order, last.id)).max().map(|(_, id)| id)
    }

    /// The request to examine next. A pool that `is_held` dispatches nothing.
    pub(crate) fn next(&mut self, view: View<'_>, is_held: impl Fn(&str) -> bool) -> Option<Waiting> {
        let Some(limits) = self.limits else {
            let (_, line) = self.lines().next()?;
            return Some(Waiting::new(
                line.find(&mut line::Cursor::default(), |_, _| true)?.id,
                Some(Exit::Shutdown),
            ));
        };
        match self.intruder.and_then(|entry| self.displaced_by(&entry)) {
            Some(id) => {
                return Some(Waiting {
                    is_displaced: true,
                    ..Waiting::new(id, None)
                });
            }
            None => self.intruder = None,
        }
        let (is_overfull, _) = limits.are_exceeded(self.lines().map(|(_, line)| &line.occupancy), 0);
        self.by_pool
            .values_mut()
            .filter(|queue| !is_held(&queue.pool))
            .find_map(|queue| queue.next(view, is_overfull))
    }
}
