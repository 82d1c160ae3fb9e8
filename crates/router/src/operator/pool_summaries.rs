//! A summary of each pool for `cairn status` and the console: the last minute's requests, and the engines.

use std::collections::BTreeSet;
use std::time::Instant;

use cairn_proto::v1::PoolSummary;
use cairn_routing::{Demand, ViewState};

use crate::metrics::savings::PoolTotals;
use crate::metrics::savings::minute::Counts;
use crate::operator::{Operator, demand};

/// Maximum number of summaries, which bounds the size of a router's notes.
const POOLS_MAX: usize = 512;

/// Remembers the counters of all pools.
pub(super) fn sample(operator: &Operator) {
    let pools = operator.metrics.savings.by_pool().into_iter();
    let sample = pools.map(|(pool, totals)| {
        let counts = counts(operator, &pool, totals);
        (pool, counts)
    });
    operator.recent.pools.add(Instant::now(), sample.collect());
}

/// The summaries by name, also of pools without engines.
pub(super) fn all(operator: &Operator) -> Vec<PoolSummary> {
    let (fleet, totals) = (operator.cluster.fleet(), operator.metrics.savings.by_pool());
    let sees_demand = operator.config.index.is_empty() || operator.cluster.view().state() == ViewState::Current;
    let summary = |pool: &String| {
        let (totals, demand) = (
            totals.get(pool).copied().unwrap_or_default(),
            demand::of(operator, pool),
        );
        let [requests, prompt_tokens, cached_tokens, slo_requests, slo_met] =
            operator.recent.pools.increase(pool, counts(operator, pool, totals));
        let (_, is_asked_for) = operator.waiting_room.register.without_engine(pool);
        let is_passed_through = fleet.pool(pool).is_some_and(|pool| operator.passes_through(pool));
        let lent_workers = {
            let routing = operator.routing.lock();
            let workers = fleet.pool(pool).into_iter().flat_map(|pool| &pool.workers);
            let lent = workers.filter(|worker| routing.status().is_lent(worker.id));
            lent.map(|worker| worker.id.0).collect()
        };
        PoolSummary {
            pool: pool.clone(),
            engines: demand.engines,
            engines_needed: (sees_demand && !is_passed_through).then(|| needed(&demand).max(is_asked_for.into())),
            requests,
            prompt_tokens,
            cached_tokens,
            slo_requests,
            slo_met,
            has_generated: totals.generated > 0,
            has_pooled: totals.pooled > 0,
            lent_workers,
        }
    };
    let present = fleet.pools.iter().filter(|pool| pool.is_known()).map(|pool| &pool.name);
    let names: BTreeSet<&String> = present
        .chain(fleet.known.values())
        .chain(fleet.settings.keys())
        .collect();
    names.into_iter().take(POOLS_MAX).map(summary).collect()
}

/// The last minute's requests that had an SLO, and those that missed it.
pub(super) fn judged_and_missed(operator: &Operator, pool: &str) -> (u64, u64) {
    let current = counts(operator, pool, PoolTotals::default());
    let [.., judged, met] = operator.recent.pools.increase(pool, current);
    (judged, judged.saturating_sub(met))
}

fn counts(operator: &Operator, pool: &str, totals: PoolTotals) -> Counts {
    let (judged, missed) = operator.metrics.traffic.judged_and_missed(pool);
    [
        totals.requests,
        totals.prompt_tokens,
        totals.saved_tokens,
        judged,
        judged - missed,
    ]
}

/// A pool in use needs an engine of each role, however low the load.
fn needed(demand: &Demand) -> u32 {
    let whole = |engines: f64| (engines.ceil() as u32).max(demand.is_in_use.into());
    let by_role = demand
        .engines_by_role()
        .map_or(0, |[prefill, decode]| whole(prefill).saturating_add(whole(decode)));
    demand.engines_needed().into_iter().map(whole).fold(by_role, u32::max)
}
