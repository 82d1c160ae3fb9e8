//! The page of workers: state, load, and cached tokens by tier.

use cairn_index::{IndexState, Role, Tier};
use cairn_routing::{BreakerState, Condition, Load};

use super::{changes, slos};
use crate::fleet::engines::Health;
use crate::fleet::pool::{Pool, Worker};
use crate::operator::{Operator, demand, findings, pool_summaries};
use crate::pages::fleet::{self as page, Cached, Fleet, Model};

/// Maximum number of workers on the page.
const WORKERS_MAX: usize = 10_000;
/// The longest time that the charts show.
const CHARTS_MS: u64 = 3_600_000;
/// Unit of [`Load::kv_usage`].
const KV_USAGE_FULL: f32 = 1_024.0;

/// Makes the page.
pub(super) fn make(operator: &Operator, at_ms: u64) -> Fleet {
    let (fleet, view) = (operator.cluster.fleet(), operator.cluster.view());
    let listed: Vec<_> = fleet.workers().take(WORKERS_MAX).collect();
    // Each lock is held as briefly as possible, because every request needs the locks.
    let loads: Vec<(Load, Option<BreakerState>, Condition, bool)> = {
        let locked = operator.routing.lock();
        let routing = locked.status();
        let of = |id| {
            (
                routing.load(id),
                routing.breaker(id),
                routing.condition(id),
                routing.is_lent(id),
            )
        };
        listed.iter().map(|(_, worker)| of(worker.id)).collect()
    };
    let caches: Vec<Option<Cached>> = {
        let index = view.index();
        listed
            .iter()
            .map(|(pool, worker)| cached(&index, pool, worker))
            .collect()
    };
    let rows = listed.iter().zip(loads).zip(caches);
    let workers: Vec<page::Worker> = rows
        .map(
            |(((pool, worker), (load, breaker, condition, lent)), cached)| page::Worker {
                worker: worker.name(),
                id: worker.id.0,
                pool: pool.name.clone(),
                host: worker.spec.host.clone(),
                group: worker.group().map(|group| group.name.clone()),
                engine: worker.spec.engine_type().as_str().into(),
                role: match worker.spec.role {
                    Role::Prefill => "prefill",
                    Role::Decode => "decode",
                    Role::Both => "both",
                    Role::Store => "store",
                }
                .into(),
                state: state(worker, breaker, condition).into(),
                draining: worker.draining,
                lent,
                sync_state: worker.sync_state_name(condition).into(),
                in_flight: load.in_flight(),
                waiting: load.waiting(),
                kv_usage: load
                    .report_age
                    .filter(|_| worker.engine.serves())
                    .map(|_| load.kv_usage as f32 / KV_USAGE_FULL),
                cached,
            },
        )
        .collect();
    let mut rest = workers.iter();
    let pools = fleet.pools.iter().map(|pool| page::Pool {
        pool: pool.name.clone(),
        models: pool.models.clone(),
        workers: pool.workers.len(),
        // The rows have the order of the pools.
        ready: rest
            .by_ref()
            .take(pool.workers.len())
            .filter(|row| row.state == "ready")
            .count(),
        roles: match pool.workers.iter().any(|worker| worker.spec.role == Role::Prefill) {
            true => demand::by_role(&demand::of(operator, &pool.name), pool),
            false => Vec::new(),
        },
    });
    Fleet {
        router: operator.name.clone(),
        other_routers: operator
            .cluster
            .routers
            .list(std::time::Instant::now())
            .iter()
            .filter(|router| router.name != operator.name)
            .count(),
        has_batch_class: operator.metrics.traffic.has_batch_class(),
        version: cairn_telemetry::RELEASE.into(),
        configuration: findings::configuration::for_pages(operator),
        at_ms,
        draining: operator.admission.is_draining(),
        in_flight: operator.admission.in_flight(),
        view: page::View {
            state: view.state().into(),
            node: view.node(),
            applied_index: view.applied(),
            age_ms: view.age_ms(),
        },
        findings: findings::for_console(operator),
        slos: slos::in_force(&operator.cluster.live.queue(), &fleet),
        changes: (changes::by_operators(operator).into_iter())
            .take_while(|change| change.at_ms + CHARTS_MS > at_ms)
            .collect(),
        pools: pools.collect(),
        models: pool_summaries::all(operator).iter().map(Model::from).collect(),
        workers_total: fleet.workers().count(),
        workers,
    }
}

/// Whether a worker takes requests, and if not, why.
fn state(worker: &Worker, breaker: Option<BreakerState>, condition: Condition) -> &'static str {
    let engine = &worker.engine;
    match engine.health() {
        _ if engine.refuses_key() => "key_refused",
        Health::Unhealthy => "failing",
        Health::Unknown => "unchecked",
        Health::Healthy if worker.draining => "draining",
        Health::Healthy if engine.is_asleep() => "asleep",
        Health::Healthy if condition.stalled.is_some() => "stalled",
        Health::Healthy if condition.has_failed_sibling => "sibling_failed",
        Health::Healthy => match breaker {
            Some(BreakerState::Open) => "breaker_open",
            Some(BreakerState::Paused) => "overloaded",
            _ if condition.slowdown.is_some() => "slow",
            Some(BreakerState::Closed | BreakerState::Trial) | None => "ready",
        },
    }
}

/// A worker's cached tokens according to the index; `None` if the worker isn't in the index.
fn cached(index: &IndexState, pool: &Pool, worker: &Worker) -> Option<Cached> {
    let registry = index.registry();
    let source = registry.sources.get(&registry.workers.get(&worker.id)?.source)?;
    let spec = &worker.spec;
    let mut cached = Cached {
        gpu_capacity_tokens: spec.capacity_blocks.saturating_mul(spec.engine_block_size.into()),
        ..Cached::default()
    };
    for holder in &source.holders {
        let blocks = index.residency().holder_blocks(*holder);
        let tokens = blocks.saturating_mul(pool.block_size.tokens().into());
        match registry.holders.get(holder).map(|holder| holder.spec.tier) {
            Some(Tier::Gpu) => cached.gpu_tokens += tokens,
            Some(Tier::Cpu) => cached.cpu_tokens += tokens,
            Some(Tier::Shared) => cached.shared_tokens += tokens,
            None => {}
        }
    }
    for (store, rule) in pool.directories.of_worker(worker.id) {
        let source = registry
            .workers
            .get(&store)
            .and_then(|store| registry.sources.get(&store.source));
        let holders = source.into_iter().flat_map(|source| &source.holders);
        let files: u64 = holders.map(|holder| index.residency().holder_blocks(*holder)).sum();
        cached.shared_tokens += files.saturating_mul(rule.tokens().into());
    }
    Some(cached)
}
