//! Estimates from KV events how much of the prefill of a fleet was avoidable (ADR 22).
//!
//! A [`Survey`] takes [`Observation`]s, and gives a [`Report`] at any time. The crate does no I/O and reads no clock.
//!
//! | module | duty |
//! |---|---|
//! | `reuse` | where a block was when an engine computed it again |
//! | `content` | keys of blocks, for engines whose hashes differ |
//! | `hybrid` | where a hit could have ended, in models with window or state layers |
//! | `seeds` | whether the engines' hashes differ |
//! | `coverage` | traffic that no event has shown |
//! | `problems` | places that can't be read |
//! | `pool` | the counts of the workers of one model, over time |
//! | `doubts` | how all that wasn't seen widens a range |
//! | `report` | shares, ranges and verdicts |
//! | `page` | the report as text and as HTML |

mod content;
mod coverage;
mod doubts;
mod hybrid;
mod observation;
mod page;
mod pool;
mod problems;
mod report;
mod reuse;
mod seeds;
mod words;

use std::collections::BTreeMap;

use doubts::Doubts;
pub use observation::{Counters, Observation, Worker};
pub use page::Part;
use pool::Pool;
pub use problems::Problem;
use problems::Problems;
pub use report::{PoolReport, Report, Saving, TierSaving};

/// Entries of all tables together. Each takes up to 75 bytes.
const ENTRIES_MAX: usize = 3_000_000;

/// What has been seen of a fleet.
pub struct Survey {
    entries_max: usize,
    entries: usize,
    pools: Vec<Pool>,
    /// The position of each worker's pool.
    workers: BTreeMap<u32, usize>,
    problems: Problems,
}

impl Default for Survey {
    fn default() -> Self {
        Self::with_entries_max(ENTRIES_MAX)
    }
}

impl Survey {
    /// A survey that follows only a sample of the blocks once the tables would exceed `entries_max`.
    #[must_use]
    pub fn with_entries_max(entries_max: usize) -> Self {
        Self {
            entries_max,
            entries: 0,
            pools: Vec::new(),
            workers: BTreeMap::new(),
            problems: Problems::default(),
        }
    }

    /// Adds what was seen `at_s` seconds after the start.
    pub fn add(&mut self, at_s: f64, observation: Observation) {
        match observation {
            Observation::Found(id, worker) => {
                let at = self.pools.iter().position(|pool| pool.takes(&worker));
                let at = at.unwrap_or_else(|| {
                    self.pools.push(Pool::new(&worker));
                    self.pools.len() - 1
                });
                self.workers.insert(id, at);
                self.pools[at].add_worker(at_s, id, worker);
            }
            Observation::Events(id, batch) => self.change(id, |pool| pool.add_events(at_s, id, &batch)),
            Observation::Counted(id, counters) => self.change(id, |pool| pool.add_counters(at_s, id, &counters)),
            Observation::Gone(id) => {
                self.change(id, |pool| pool.remove_worker(at_s, id));
                self.workers.remove(&id);
            }
            Observation::Asked(place) => self.problems.set(at_s, place, None, true),
            Observation::Unreachable(place, problem) => self.problems.set(at_s, place, Some(problem), true),
            Observation::Problem(place, problem) => self.problems.set(at_s, place, Some(problem), false),
            Observation::Solved(place) => self.problems.set(at_s, place, None, false),
        }
    }

    /// Whether no block has been seen, and none can come as things are. Idle engines that can be read may still give some.
    #[must_use]
    pub fn reads_nothing(&self) -> bool {
        let is_unread =
            |pool: &Pool| pool.stores == 0 && pool.coverage.publishers().all(|worker| self.problems.concern(worker));
        self.pools.iter().all(is_unread) && !self.problems.awaits_answer()
    }

    fn change(&mut self, worker: u32, change: impl FnOnce(&mut Pool)) {
        let Some(at) = self.workers.get(&worker) else { return };
        let pool = &mut self.pools[*at];
        self.entries -= pool.entries();
        change(pool);
        self.entries += pool.entries();
        if self.entries > self.entries_max
            && let Some(largest) = self.pools.iter_mut().max_by_key(|pool| pool.entries())
        {
            self.entries -= largest.entries();
            largest.shrink();
            self.entries += largest.entries();
        }
    }

    /// Number of table entries, which determines the survey's memory use.
    #[must_use]
    pub fn entries(&self) -> usize {
        self.entries
    }

    /// The results after `duration_s` seconds.
    #[must_use]
    pub fn report(&self, duration_s: f64) -> Report {
        let report = |pool| {
            PoolReport::of(
                pool,
                &Doubts::of(pool, &self.pools, &self.problems, duration_s),
                duration_s,
            )
        };
        let mut pools: Vec<PoolReport> = self.pools.iter().map(report).collect();
        pools.sort_by_key(|pool| std::cmp::Reverse(pool.computed_tokens));
        Report {
            duration_s,
            pools,
            problems: self.problems.list(),
        }
    }
}
