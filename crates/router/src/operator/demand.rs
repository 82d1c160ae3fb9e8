//! Shows the queue and the demand of each pool.

use std::collections::{BTreeMap, BTreeSet};

use cairn_index::Role;
use cairn_proto::v1::PoolEngine;
use cairn_routing::{Demand, ViewState, WaitReason};

use crate::config::QueueConfig;
use crate::fleet::pool::Pool;
use crate::metrics::PoolLabel;
use crate::metrics::queue::{PoolReason, PoolRole, PoolTime};
use crate::operator::Operator;
use crate::pages::fleet::RoleSupply;
use crate::pages::queue::{self as page, Needed, NeededByRole, Waiting};

pub(crate) fn of(operator: &Operator, pool: &str) -> Demand {
    operator.routing.lock().demand(operator.routing.now(), pool)
}

/// The prefill and the decode engines that a pool with these roles needs.
fn engines_by_role(demand: &Demand) -> Option<[f64; 2]> {
    Some(
        demand
            .engines_by_role()?
            .map(|engines| engines.max(demand.is_in_use.into())),
    )
}

/// The engines of a pool that take requests, and how many more the demand needs.
pub(crate) fn engines(demand: &Demand) -> (usize, usize) {
    let by_role = engines_by_role(demand).map_or(0.0, |[prefill, decode]| prefill.ceil() + decode.ceil());
    let (engines, needed) = (
        demand.engines as usize,
        demand.engines_needed().into_iter().fold(by_role, f64::max),
    );
    (engines, (needed.ceil() as usize).saturating_sub(engines))
}

impl RoleSupply {
    fn missing(&self) -> usize {
        (self.needed.ceil() as usize).saturating_sub(self.engines)
    }
}

/// Empty for a pool without these roles. Engines that serve whole requests count as decode engines, as in the demand.
pub(crate) fn by_role(demand: &Demand, pool: &Pool) -> Vec<RoleSupply> {
    let supply = |(role, needed): (&'static str, f64)| {
        let of_role = pool.workers.iter().filter(|worker| {
            let serves = worker.engine.serves() && !worker.engine.is_asleep() && !worker.draining;
            serves && (worker.spec.role == Role::Prefill) == (role == "prefill")
        });
        // A DP group is one engine.
        let engines = of_role.map(|worker| worker.group().map_or(&worker.engine.url, |group| &group.servers[0]));
        let engines = BTreeSet::from_iter(engines).len();
        RoleSupply {
            role: role.into(),
            engines,
            needed,
        }
    };
    let needs = engines_by_role(demand).into_iter().flatten();
    ["prefill", "decode"].into_iter().zip(needs).map(supply).collect()
}

/// The remedy for a pool that lacks engines. Spare engines of one role don't make up for those of the other.
pub(crate) fn engines_to_add(demand: &Demand, pool: &Pool) -> Option<String> {
    let remedy = |kind: &str, engines: usize, missing: usize| {
        (missing > 0).then(|| format!("add {kind}: the pool has {engines}, and its demand needs {missing} more"))
    };
    let of_role = |own: &RoleSupply| remedy(&format!("{} engines", own.role), own.engines, own.missing());
    let of_roles = Vec::from_iter(by_role(demand, pool).iter().filter_map(of_role));
    let (engines, missing) = engines(demand);
    match of_roles.is_empty() {
        true => remedy("engines", engines, missing),
        false => Some(of_roles.join("; ")),
    }
}

/// For each target that more engines wouldn't meet, the problem in words.
pub(crate) fn targets_out_of_reach(demand: &Demand, queue: &QueueConfig, pool: &Pool) -> Vec<String> {
    let own = &pool.settings;
    let setting = |key: &str, own: Option<u64>, general: u64| {
        format!("{}.{key} = {}", own.map_or("queue", |_| "pool"), own.unwrap_or(general))
    };
    let sizing = demand.for_targets.unwrap_or_default();
    let first_token = sizing.least_first_token.map(|least| {
        format!(
            "{} is out of reach: on idle engines, it takes {:.0} ms until {} of the prompts have their first token",
            setting("target_ttft_ms", own.target_ttft_ms, queue.target_ttft_ms),
            least.ms(),
            own.target_share.unwrap_or(queue.target_share)
        )
    });
    let output_token = sizing.least_output_token.map(|least| {
        format!(
            "{} is out of reach: on an idle engine, a token takes {:.1} ms, and other requests add to that",
            setting("target_tpot_ms", own.target_tpot_ms, queue.target_tpot_ms),
            least.ms()
        )
    });
    first_token.into_iter().chain(output_token).collect()
}

/// The queue and the demand of a pool, for operators' pages.
pub(crate) fn for_pages(operator: &Operator, pool: &Pool) -> page::Demand {
    let demand = of(operator, &pool.name);
    let [compute, working_set] = demand.engines_needed();
    let (engines, missing) = engines(&demand);
    page::Demand {
        engines,
        engines_missing: missing,
        remedy: engines_to_add(&demand, pool),
        waiting: Waiting {
            engines_busy: demand.waiting_for_engines,
            working_set: demand.waiting_for_working_set,
        },
        bytes: demand.bytes,
        longest_wait_ms: demand.longest_wait.0 / 1_000,
        saturation: demand.saturation(),
        engines_needed: Needed { compute, working_set },
        engines_needed_by_role: engines_by_role(&demand).map(|[prefill, decode]| NeededByRole { prefill, decode }),
        is_sized_for_targets: demand.for_targets.is_some(),
        targets_out_of_reach: targets_out_of_reach(&demand, &operator.cluster.live.queue(), pool),
        working_set_tokens: demand.working_set_tokens,
        working_set_limit: demand.working_set_limit,
    }
}

/// Sets the gauges of all known pools, including pools without engines.
pub(crate) fn update_gauges(operator: &Operator) {
    let (fleet, metrics) = (operator.cluster.fleet(), &operator.metrics.queue);
    metrics.requests.clear();
    metrics.bytes.clear();
    metrics.saturation.clear();
    metrics.engines_needed.clear();
    metrics.engines_needed_by_role.clear();
    metrics.model_error_ratio.clear();
    // Without the index, a router sees neither the engines' load nor the other routers' requests. An autoscaler would
    // take the rest for the whole demand.
    let sees_demand = operator.config.index.is_empty() || operator.cluster.view().state() == ViewState::Current;
    let (mut needed, mut needed_by_role) = (BTreeMap::new(), BTreeMap::new());
    for name in fleet
        .known
        .values()
        .chain(fleet.settings.keys())
        .collect::<BTreeSet<_>>()
    {
        let (demand, pool) = (of(operator, name), PoolLabel::of(name));
        let with = |reason| PoolReason {
            reason,
            pool: pool.clone(),
        };
        let (awaiting, is_asked_for) = operator.waiting_room.register.without_engine(name);
        for (reason, requests) in [
            (WaitReason::Busy, demand.waiting_for_engines),
            (WaitReason::WorkingSet, demand.waiting_for_working_set),
            (WaitReason::NoEngine, awaiting),
        ] {
            metrics
                .requests
                .get_or_create(&with(reason.as_str()))
                .set(requests as i64);
        }
        metrics.bytes.get_or_create(&pool).set(demand.bytes as i64);
        metrics.saturation.get_or_create(&pool).set(demand.saturation());
        let accuracy = operator.routing.lock().status().accuracy(name);
        for (time, errors) in [
            ("first_token", accuracy.first_token),
            ("output_token", accuracy.output_token),
        ] {
            if let Some(errors) = errors {
                let labels = PoolTime {
                    time,
                    pool: pool.clone(),
                };
                metrics.model_error_ratio.get_or_create(&labels).set(errors.median);
            }
        }
        // The demand of a pool that passes through is the other router's to tell.
        if !sees_demand || fleet.pool(name).is_some_and(|pool| operator.passes_through(pool)) {
            continue;
        }
        // A trial must not shrink the pool. The rival's slices hide demand, and Cairn's need fewer engines.
        let trial = operator.preparer.trials.recent(name, std::time::Instant::now());
        let held = trial.map_or([0.0; 2], |trial| trial.engines.map(f64::from));
        let [compute, working_set] = demand.engines_needed();
        let compute = compute.max(held[0] + held[1]);
        let by_role = engines_by_role(&demand).map(|needed| [0, 1].map(|role| needed[role].max(held[role])));
        let compute = compute.max(f64::from(demand.is_in_use || is_asked_for));
        // An autoscaler queries the name that its operator has written into `[[pool]]`.
        let sections = fleet.sections.iter().filter(|section| section.pools.contains(name));
        for label in BTreeSet::from_iter(sections.map(|section| &section.name).chain([name])) {
            for (role, engines) in ["prefill", "decode"].into_iter().zip(by_role.into_iter().flatten()) {
                *needed_by_role.entry((label, role)).or_insert(0.0) += engines;
            }
            for (reason, engines) in [("compute", compute), ("working_set", working_set)] {
                *needed.entry((label, reason)).or_insert(0.0) += engines;
            }
        }
    }
    for ((name, role), engines) in needed_by_role {
        let pool = PoolLabel::of(name);
        metrics
            .engines_needed_by_role
            .get_or_create(&PoolRole { role, pool })
            .set(engines);
    }
    for ((name, reason), engines) in needed {
        let pool = PoolLabel::of(name);
        metrics
            .engines_needed
            .get_or_create(&PoolReason { reason, pool })
            .set(engines);
    }
}

/// For each pool that is in use, the engine whose removal loses the least cache. The engine must be serving, as must
/// another engine with the same role. A pool with a stalled or failing engine gets no advice.
pub(crate) fn least_used(operator: &Operator) -> Vec<PoolEngine> {
    let least = |pool: &Pool| {
        let locked = operator.routing.lock();
        let routing = locked.status();
        let state = |id| (routing.condition(id), routing.cache_in_use(id));
        let states = Vec::from_iter(pool.workers.iter().map(|worker| state(worker.id)));
        drop(locked);
        if (states.iter()).any(|(condition, _)| condition.stalled.is_some() || condition.failures.is_some()) {
            return None;
        }
        let mut engines = BTreeMap::new();
        for (worker, (_, cache_in_use)) in pool.workers.iter().zip(states) {
            // A group is removed as a whole, and has the name of the first API server.
            let url = worker.group().map_or(&worker.engine.url, |group| &group.servers[0]);
            let (tokens, _, serves) = engines.entry(url).or_insert((0, worker.spec.role, true));
            *tokens += cache_in_use;
            *serves &= worker.engine.serves() && !worker.engine.is_asleep() && !worker.draining;
        }
        engines.retain(|_, (_, _, serves)| *serves);
        let mut in_role = BTreeMap::<u8, usize>::new();
        for (_, role, _) in engines.values() {
            *in_role.entry(*role as u8).or_default() += 1;
        }
        let is_in_use = engines.values().any(|(tokens, ..)| *tokens > 0);
        let spare = engines
            .iter()
            .filter(|(_, (_, role, _))| is_in_use && in_role[&(*role as u8)] > 1);
        let (url, _) = spare.min_by_key(|(_, (tokens, ..))| *tokens)?;
        Some(PoolEngine {
            pool: pool.name.clone(),
            engine_url: (*url).clone(),
        })
    };
    operator
        .cluster
        .fleet()
        .pools
        .iter()
        .filter_map(|pool| least(pool))
        .collect()
}
