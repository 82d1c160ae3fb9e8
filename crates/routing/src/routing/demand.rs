//! What a pool is asked to do, for operators and autoscalers: a queue hides that from the engines' own metrics.

use super::Routing;
use crate::Micros;
use crate::ids::Slot;

/// Share of an engine's time, slots and cache that the demand should take.
const TARGET_USE: f64 = 0.8;
/// Waiting prefills should be done within this time.
const CATCH_UP_US: f64 = 30e6;

/// A pool is in use for so long after a request.
pub const IN_USE_FOR: Micros = Micros::from_ms(60_000);

/// The demand on one pool.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Demand {
    /// Requests that wait in this router for an engine with room.
    pub waiting_for_engines: usize,
    /// Requests that wait in this router for room in the working set.
    pub waiting_for_working_set: usize,
    /// Memory of their bodies.
    pub bytes: u64,
    /// Age of the oldest one.
    pub longest_wait: Micros,
    /// Whether a request is running, or one was sent within [`IN_USE_FOR`]. The pool then needs an engine, however little it does.
    pub is_in_use: bool,
    /// Workers that take requests.
    pub workers: u32,
    /// Workers that the prefills and the running responses need.
    pub workers_for_compute: f64,
    /// Workers whose caches the conversations need.
    pub workers_for_working_set: f64,
    /// Tokens of the conversations that are about to be continued, with those that wait.
    pub working_set_tokens: u64,
    /// The limit that was found for those tokens; `None` while none is needed.
    pub working_set_limit: Option<u64>,
}

impl Demand {
    /// Needed workers for each one that takes requests. Above 1, the pool is too small.
    #[must_use]
    pub fn saturation(&self) -> f64 {
        self.workers_for_compute.max(self.workers_for_working_set) / f64::from(self.workers.max(1))
    }
}

impl Routing {
    /// How much its conversations would lose without a worker: their own tokens, with a half-life of 40 seconds.
    #[must_use]
    pub fn cache_in_use(&self, now: Micros, worker: cairn_index::WorkerId) -> u64 {
        self.fleet
            .by_id(worker)
            .map_or(0, |state| state.recent_tokens.work(now))
    }

    /// The demand on a pool. It contains the running requests of all routers, and the waiting ones of this router.
    pub fn demand(&mut self, now: Micros, pool: &str) -> Demand {
        let line = self.lines.get(pool);
        let (all, held) = line.map_or((0, 0), |line| (line.entries.len(), line.held));
        self.fleet.update_working_set(now, pool, held > 0);
        let (supply, Some(set)) = (self.fleet.supply(pool), self.fleet.working_set(pool)) else {
            return Demand::default();
        };
        let workers = f64::from(supply.workers.max(1));
        let (mut by_slots, mut by_memory, mut running) = (0.0, 0.0, 0.0);
        for slot in self.fleet.pool(pool) {
            let (load, slots) = (
                self.ledger.load(now, *slot),
                self.fleet.get(*slot).map_or(0, |w| w.facts.max_num_seqs),
            );
            by_slots += if slots > 0 {
                f64::from(load.in_flight()) / f64::from(slots)
            } else {
                0.0
            };
            by_memory += f64::from(load.kv_usage) / 1024.0;
            running += f64::from(load.in_flight());
        }
        let sent = |slot: &Slot| self.fleet.get(*slot)?.pace.sent;
        let last_sent = self.fleet.pool(pool).iter().filter_map(sent).max();
        // Waiting requests are assumed to be like those that run.
        let by_responses = f64::max(by_slots, by_memory) * (1.0 + (all - held) as f64 / running.max(1.0));
        let ready_us: u64 = line.map_or(0, |line| line.flows.values().map(|flow| flow.ready_us).sum());
        let (tokens, limit) = set.demand(held);
        let admitted_share = set.demand(0).0.max(1) as f64 / tokens.max(1) as f64;
        let by_prefills = set.useful_share() * workers / admitted_share + ready_us as f64 / CATCH_UP_US;
        let kept = limit.map_or(TARGET_USE * supply.capacity_tokens as f64, |limit| limit as f64);
        Demand {
            waiting_for_engines: all - held,
            waiting_for_working_set: held,
            bytes: line.map_or(0, |line| line.occupancy.bytes()),
            is_in_use: running > 0.0 || last_sent.is_some_and(|sent| now.since(sent) < IN_USE_FOR),
            longest_wait: line.map_or(Micros(0), |line| self.longest_wait(now, line)),
            workers: supply.workers,
            workers_for_compute: by_prefills.max(by_responses) / TARGET_USE,
            workers_for_working_set: if kept > 0.0 {
                tokens as f64 / kept * workers
            } else {
                0.0
            },
            working_set_tokens: tokens,
            working_set_limit: limit,
        }
    }
}
