//! The page of the queue: who waits now, the demand on each pool, and an hour of samples of both.

use crate::metrics::history::{SAMPLES_MAX, STEP};
use crate::operator::{Operator, demand};
use crate::pages::queue::{Group, Pool, Queue, Row, Sample, WorkingSet};
use crate::pipeline::waiting_room::register::Tallies;

/// Most rows of each kind in a sample, the largest first. An hour then takes at most a few MB.
const SAMPLE_ROWS_MAX: usize = 32;
/// Most rows of the requests that wait now.
const ROWS_MAX: usize = 1_000;

fn tallies(operator: &Operator) -> Tallies {
    operator.waiting_room.register.tallies(&operator.routing)
}

fn rows(tallies: Tallies, most: usize) -> Vec<Row> {
    let rows = tallies.into_iter().map(|((group, reason), tally)| Row {
        group: Group {
            pool: group.pool,
            class: group.class,
            tenant: group.tenant,
            reason: reason.as_str().into(),
        },
        requests: tally.requests,
        longest_ms: u64::try_from(tally.longest.as_millis()).unwrap_or(u64::MAX),
    });
    let mut rows: Vec<Row> = rows.collect();
    rows.sort_by_key(|row| std::cmp::Reverse((row.requests, row.longest_ms)));
    rows.truncate(most);
    rows.shrink_to_fit();
    rows
}

/// Ends a step.
pub(crate) fn sample(operator: &Operator, at_ms: u64) {
    let mut all = tallies(operator);
    for (key, ended) in operator.waiting_room.register.take_ended() {
        let tally = all.entry(key).or_default();
        tally.longest = tally.longest.max(ended.longest);
    }
    let fleet = operator.cluster.fleet();
    let sets = fleet.pools.iter().filter_map(|pool| {
        let demand = demand::of(operator, &pool.name);
        (demand.working_set_tokens > 0).then(|| WorkingSet {
            pool: pool.name.clone(),
            tokens: demand.working_set_tokens,
            limit: demand.working_set_limit,
        })
    });
    let mut working_sets: Vec<WorkingSet> = sets.collect();
    working_sets.sort_by_key(|set| std::cmp::Reverse(set.tokens));
    working_sets.truncate(SAMPLE_ROWS_MAX);
    let mut samples = operator.recent.queue.lock();
    if samples.len() == SAMPLES_MAX {
        samples.pop_front();
    }
    samples.push_back(Sample {
        at_ms,
        waiting: rows(all, SAMPLE_ROWS_MAX),
        working_sets,
    });
}

/// The page, with the samples after `after_ms`.
pub(crate) fn make(operator: &Operator, at_ms: u64, after_ms: u64) -> Queue {
    let fleet = operator.cluster.fleet();
    let pools = fleet.pools.iter().map(|pool| Pool {
        demand: demand::for_pages(operator, pool),
        pool: pool.name.clone(),
    });
    let pools = pools.collect();
    let waiting = rows(tallies(operator), ROWS_MAX);
    let samples = operator.recent.queue.lock();
    Queue {
        at_ms,
        step_ms: u64::try_from(STEP.as_millis()).unwrap_or(u64::MAX),
        pools,
        waiting,
        samples: samples
            .iter()
            .filter(|sample| sample.at_ms > after_ms)
            .cloned()
            .collect(),
    }
}
