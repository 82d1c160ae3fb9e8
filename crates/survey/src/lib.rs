//! Estimates from KV events how much of the prefill of a fleet was avoidable (ADR 22).
//!
//! A [`Survey`] takes [`Observation`]s, and gives a [`Report`] at any time. It does no I/O and reads no clock.
//!
//! | module | duty |
//! |---|---|
//! | `reuse` | where a block was when an engine computed it again |
//! | `content` | keys of blocks, for engines whose hashes differ |
//! | `pool` | the counts of the workers of one model, over time |
//! | `report` | shares and ranges from these counts |
//! | `page` | the report as text and as HTML |

mod content;
mod observation;
mod page;
mod pool;
mod report;
mod reuse;

use std::collections::BTreeMap;

pub use observation::{Counters, Observation, Worker};
pub use page::Part;
use pool::Pool;
pub use report::{PoolReport, Problem, Report, Saving, TierSaving};

/// Entries of all tables together. Each takes up to 75 bytes.
const ENTRIES_MAX: usize = 3_000_000;
/// Engines whose problems are kept.
const PROBLEMS_MAX: usize = 10_000;

/// What has been seen of a fleet.
pub struct Survey {
    entries_max: usize,
    entries: usize,
    pools: Vec<Pool>,
    /// The position of each worker's pool.
    workers: BTreeMap<u32, usize>,
    problems: BTreeMap<String, String>,
}

impl Default for Survey {
    fn default() -> Self {
        Self::with_entries_max(ENTRIES_MAX)
    }
}

impl Survey {
    /// A survey that follows only a sample of the blocks once it would have more entries.
    #[must_use]
    pub fn with_entries_max(entries_max: usize) -> Self {
        Self {
            entries_max,
            entries: 0,
            pools: Vec::new(),
            workers: BTreeMap::new(),
            problems: BTreeMap::new(),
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
                self.pools[at].add_worker(id, &worker);
            }
            Observation::Events(id, batch) => self.change(id, |pool| pool.add_events(at_s, id, &batch)),
            Observation::Counted(id, counters) => self.change(id, |pool| pool.add_counters(id, &counters)),
            Observation::Gone(id) => {
                self.change(id, |pool| pool.remove_worker(id));
                self.workers.remove(&id);
            }
            Observation::Problem(place, problem) if self.problems.len() < PROBLEMS_MAX => {
                self.problems.insert(place, problem);
            }
            Observation::Problem(..) => {}
            Observation::Solved(place) => drop(self.problems.remove(&place)),
        }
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

    /// Number of entries in its tables, with which its memory grows.
    #[must_use]
    pub fn entries(&self) -> usize {
        self.entries
    }

    /// The results after `duration_s` seconds.
    #[must_use]
    pub fn report(&self, duration_s: f64) -> Report {
        let mut pools: Vec<PoolReport> = self.pools.iter().map(|pool| PoolReport::of(pool, duration_s)).collect();
        pools.sort_by_key(|pool| std::cmp::Reverse(pool.computed_tokens));
        let mut by_text: BTreeMap<&String, Vec<String>> = BTreeMap::new();
        for (place, problem) in &self.problems {
            by_text.entry(problem).or_default().push(place.clone());
        }
        let problems = by_text.into_iter().map(|(problem, places)| Problem {
            problem: problem.clone(),
            places,
        });
        Report {
            duration_s,
            pools,
            problems: problems.collect(),
        }
    }
}
