//! The page of workers: state, load, and cached tokens by tier.

use bytes::Bytes;
use cairn_index::{IndexState, Role, Tier};
use cairn_routing::{BreakerState, Condition, Load, ViewState};
use serde::Serialize;

use super::{changes, slos};
use crate::fleet::engines::Health;
use crate::fleet::pool::{Pool, Worker};
use crate::operator::pool_summaries::{self, pool_summary_json};
use crate::operator::{Operator, demand};

/// Maximum number of workers on the page.
const WORKERS_MAX: usize = 10_000;
/// The longest time that the charts show.
const CHARTS_MS: u64 = 3_600_000;
/// Unit of [`Load::kv_usage`].
const KV_USAGE_FULL: f32 = 1_024.0;

#[derive(Serialize)]
struct Page<'a> {
    router: &'a str,
    /// The number of further routers, whose requests the console doesn't show.
    other_routers: usize,
    /// Whether the history leaves out the TTFT of a class.
    has_batch_class: bool,
    version: &'static str,
    /// The source of the router's tenants, pools and queue, and its version of the cluster's.
    configuration: serde_json::Value,
    at_ms: u64,
    draining: bool,
    in_flight: usize,
    view: ViewRow,
    findings: serde_json::Value,
    /// The SLOs in force, as texts.
    slos: Vec<String>,
    /// The operators' changes that the charts can show.
    changes: Vec<crate::operator::recent::Entry>,
    pools: Vec<PoolRow<'a>>,
    /// The summary of each pool, with this router's requests.
    models: Vec<serde_json::Value>,
    /// Number of all workers, listed or not.
    workers_total: usize,
    workers: Vec<WorkerRow<'a>>,
}

#[derive(Serialize)]
struct ViewRow {
    state: &'static str,
    node: String,
    applied_index: u64,
    age_ms: u64,
}

#[derive(Serialize)]
struct PoolRow<'a> {
    pool: &'a str,
    models: &'a [String],
    workers: usize,
    ready: usize,
    roles: Vec<demand::RoleSupply>,
}

#[derive(Serialize)]
struct WorkerRow<'a> {
    worker: String,
    id: u32,
    pool: &'a str,
    host: &'a str,
    /// Name of the worker's lockstep group.
    group: Option<&'a str>,
    engine: &'static str,
    role: &'static str,
    state: &'static str,
    /// Whether an operator drains the worker, whatever the state.
    draining: bool,
    /// Whether a batch job has borrowed the worker.
    lent: bool,
    /// `exact`, or why the index doesn't know the caches exactly.
    sync_state: &'static str,
    in_flight: u32,
    waiting: u32,
    /// Share of the KV cache that running requests use, by the engine's report.
    kv_usage: Option<f32>,
    #[serde(flatten)]
    cached: Option<Cached>,
}

/// Cached tokens by tier.
#[derive(Clone, Copy, Default, Serialize)]
struct Cached {
    gpu_tokens: u64,
    /// 0: unknown.
    gpu_capacity_tokens: u64,
    cpu_tokens: u64,
    shared_tokens: u64,
}

/// Makes the page.
pub(super) fn make(operator: &Operator, at_ms: u64) -> Bytes {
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
    let workers: Vec<WorkerRow<'_>> = rows
        .map(
            |(((pool, worker), (load, breaker, condition, lent)), cached)| WorkerRow {
                worker: worker.name(),
                id: worker.id.0,
                pool: &pool.name,
                host: &worker.spec.host,
                group: worker.group().map(|group| group.name.as_str()),
                engine: worker.spec.engine_type().as_str(),
                role: match worker.spec.role {
                    Role::Prefill => "prefill",
                    Role::Decode => "decode",
                    Role::Both => "both",
                    Role::Store => "store",
                },
                state: state(worker, breaker, condition),
                draining: worker.draining,
                lent,
                sync_state: worker.sync_state_name(condition),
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
    let pools = fleet.pools.iter().map(|pool| PoolRow {
        pool: &pool.name,
        models: &pool.models,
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
    let page = Page {
        router: &operator.name,
        other_routers: operator
            .cluster
            .routers
            .list(std::time::Instant::now())
            .iter()
            .filter(|router| router.name != operator.name)
            .count(),
        has_batch_class: operator.metrics.traffic.has_batch_class(),
        version: cairn_telemetry::RELEASE,
        configuration: crate::operator::findings::configuration::to_json(operator),
        at_ms,
        draining: operator.admission.is_draining(),
        in_flight: operator.admission.in_flight(),
        view: ViewRow {
            state: match view.state() {
                ViewState::Absent => "absent",
                ViewState::Last => "last",
                ViewState::Current => "current",
            },
            node: view.node(),
            applied_index: view.applied(),
            age_ms: view.age_ms(),
        },
        findings: crate::operator::findings::for_console(operator),
        slos: slos::in_force(&operator.cluster.live.queue(), &fleet),
        changes: (changes::by_operators(operator).into_iter())
            .take_while(|change| change.at_ms + CHARTS_MS > at_ms)
            .collect(),
        pools: pools.collect(),
        models: pool_summaries::all(operator).iter().map(pool_summary_json).collect(),
        workers_total: fleet.workers().count(),
        workers,
    };
    // Strings and numbers can always be written as JSON.
    serde_json::to_vec(&page).unwrap_or_default().into()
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
