//! Makes the status: the state of the router, the view, the pools and the workers.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use cairn_index::{IndexState, Reach, WorkerId};
use cairn_routing::{BreakerState, Condition, Load, Status};

use crate::fleet::engines::Health;
use crate::fleet::pool::{Pool, Worker, variants_of};
use crate::fleet::store_check::StoreCheck;
use crate::operator::{Operator, demand, findings};
use crate::pages::status::{self as page, API_KEY_MISSING};
use crate::pipeline::choose::policies::pool_policy;
use crate::tokenize::PoolTokenizer;

/// Makes the page.
pub(crate) fn make(operator: &Operator) -> page::Status {
    let (fleet, view) = (operator.cluster.fleet(), operator.cluster.view());
    // Read together, because `cairn doctor` compares the digest with the digests of index nodes at the same log entry.
    let (applied_seqs, applied_index, digest) = {
        let index = view.index();
        let sources = index.registry().sources.values();
        let seqs: HashMap<String, u64> = sources.map(|source| (source.name.clone(), source.seq.0)).collect();
        (seqs, view.applied(), index.digest().0)
    };

    // Requests need the lock, so the rows are made afterwards.
    let locked = operator.routing.lock();
    let routing = locked.status();
    let states = Vec::from_iter(fleet.workers().map(|(_, worker)| RoutingState::of(routing, worker.id)));
    let reservations = routing.reservations();
    drop(locked);

    let workers = fleet
        .workers()
        .zip(states)
        .map(|((pool, worker), state)| worker_row(pool, worker, &state, applied_seqs.get(&worker.source).copied()));
    let names = fleet.names_by_pool();
    let pools = fleet.pools.iter().map(|pool| {
        let names = names.get(pool.name.as_str()).map_or(&[][..], Vec::as_slice);
        pool_row(operator, pool, names)
    });
    let stores = stores(&view.index(), operator.cluster.store_check());
    page::Status {
        router: operator.name.clone(),
        host: operator.host.clone(),
        release: cairn_telemetry::RELEASE.into(),
        configuration: findings::configuration::for_pages(operator),
        draining: operator.admission.is_draining(),
        in_flight: operator.admission.in_flight(),
        reservations,
        config_warnings: cairn_telemetry::ConfigWarning::all(),
        view: page::View {
            state: view.state().into(),
            node: view.node(),
            applied_index,
            digest: format!("{digest:016x}"),
            age_ms: view.age_ms(),
        },
        findings: findings::for_status(operator),
        training: operator.config.training.enabled,
        pools: pools.collect(),
        workers: workers.collect(),
        stores,
        savings: operator.metrics.savings.page(Instant::now(), None),
    }
}

/// What the routing core knows of a worker.
struct RoutingState {
    load: Load,
    breaker: Option<BreakerState>,
    condition: Condition,
    /// Routing learns of a pause a moment after the health checks. Requests follow what routing knows.
    is_asleep: bool,
    slots: Option<u32>,
    depth: Option<u32>,
    is_lent: bool,
}

impl RoutingState {
    fn of(routing: Status<'_>, worker: WorkerId) -> Self {
        Self {
            load: routing.load(worker),
            breaker: routing.breaker(worker),
            condition: routing.condition(worker),
            is_asleep: routing.worker(worker).is_some_and(|facts| facts.asleep),
            slots: routing.slots(worker),
            depth: routing.depth(worker),
            is_lent: routing.is_lent(worker),
        }
    }
}

fn worker_row(pool: &Pool, worker: &Worker, state: &RoutingState, applied_seq: Option<u64>) -> page::Worker {
    let RoutingState { load, condition, .. } = state;
    let health = match worker.engine.health() {
        Health::Healthy => "healthy",
        Health::Unhealthy => "unhealthy",
        Health::Unknown => "unknown",
    };
    let breaker = state.breaker.map(|state| format!("{state:?}").to_lowercase());
    let ineligible_reason = match (health, worker.draining, breaker.as_deref()) {
        _ if worker.engine.refuses_key() && !pool.is_known() => Some(API_KEY_MISSING),
        ("healthy", false, _) if state.is_asleep => Some("asleep"),
        ("healthy", false, _) if condition.stalled.is_some() => Some("stalled"),
        ("healthy", false, _) if condition.has_failed_sibling => Some("sibling failed"),
        ("healthy", false, Some("open")) => Some("breaker open"),
        ("healthy", false, _) => None,
        ("healthy", true, _) => Some("draining"),
        (unfit, _, _) => Some(unfit),
    };
    page::Worker {
        worker: worker.name(),
        id: worker.id.0,
        engine_url: worker.spec.engine_url.clone(),
        rank: worker.spec.rank,
        group: worker.group().map(|group| group.name.clone()),
        eligible: ineligible_reason.is_none(),
        why_not: ineligible_reason.map(str::to_owned),
        pool: pool.name.clone(),
        source: worker.source.clone(),
        applied_seq,
        role: format!("{:?}", worker.spec.role).to_lowercase(),
        health: health.into(),
        health_check_failure: worker.engine.check_failure(),
        slowdown: condition.slowdown,
        max_num_seqs: state.slots,
        prefill_depth: state.depth,
        lent: state.is_lent,
        max_model_len: worker.engine.max_model_len(),
        draining: worker.draining,
        claim: worker.sync_state_name(*condition).into(),
        incarnation: worker.incarnation,
        breaker,
        in_flight: load.in_flight(),
        own_requests: load.own.requests,
        waiting_transfers: load.own.transferring,
        other_requests: load.others.requests,
        unexplained: load.unexplained_running + load.unexplained_waiting,
        adapters: worker.adapters.clone(),
    }
}

fn pool_row(operator: &Operator, pool: &Arc<Pool>, names: &[&str]) -> page::Pool {
    let tokenizers = variants_of(pool)
        .iter()
        .map(|of| (operator.preparer.tokenizers.of(of), of));
    let tokenizers: Vec<_> = tokenizers.collect();
    let status = |(tokenizer, of): &(Arc<PoolTokenizer>, &Arc<Pool>)| match tokenizers.len() {
        1 => tokenizer.status(&of.engine_types),
        _ => format!(
            "for {} workers: {}",
            of.workers.len(),
            tokenizer.status(&of.engine_types)
        ),
    };
    let is_loaded = tokenizers.iter().all(|(tokenizer, _)| tokenizer.is_loaded());
    let mut differing = Vec::new();
    for kind in tokenizers
        .iter()
        .flat_map(|(tokenizer, of)| tokenizer.differing(&of.engine_types))
    {
        if !differing.contains(&kind) {
            differing.push(kind);
        }
    }

    page::Pool {
        pool: pool.name.clone(),
        models: pool.models.clone(),
        names: names.iter().map(|name| (*name).to_owned()).collect(),
        queue: demand::for_pages(operator, pool),
        block_size: pool.block_size.tokens(),
        max_model_len: pool.max_model_len,
        policy: match operator.passes_through(pool) {
            true => crate::PASS_THROUGH.to_owned(),
            false => pool_policy(&operator.config, pool).map_or_else(|error| error, |policy| policy.name().to_string()),
        },
        in_trial: operator.preparer.trials.running(&pool.name, Instant::now()).is_some(),
        tokenizer: tokenizers.iter().map(status).collect::<Vec<_>>().join(". "),
        tokenizer_loaded: is_loaded,
        tokenizer_loading: !is_loaded && !tokenizers.iter().any(|(tokenizer, _)| tokenizer.is_missing()),
        tokens_differ: differing.into_iter().map(str::to_owned).collect(),
    }
}

/// The stores of KV chunks that workers can read.
fn stores(index: &IndexState, check: &StoreCheck) -> Vec<page::Store> {
    let registry = index.registry();
    let stores = registry.workers.values().filter(|worker| worker.is_store());
    let described = stores.filter_map(|worker| {
        let source = registry.sources.get(&worker.source)?;
        let id = source.holders.first()?;
        let holder = &registry.holders.get(id)?.spec;
        let host = match &holder.reach {
            Reach::Host(host) => Some(host.clone()),
            Reach::Worker | Reach::Pool => None,
        };
        let evidence = check.evidence(source.worker, source.incarnation);
        Some(page::Store {
            store: worker
                .spec
                .directory()
                .map_or(&worker.spec.engine_url, |_| &source.name)
                .clone(),
            pool: worker.pool.clone(),
            kind: worker.spec.description.kind_text().into(),
            tier: format!("{:?}", holder.tier).to_lowercase(),
            host,
            chunk_tokens: holder.fetch_unit,
            chunks: index.residency().holder_blocks(*id),
            source: source.name.clone(),
            applied_seq: source.seq.0,
            sync_state: source.effective_sync_state().as_str().into(),
            detected_chunks: evidence.detected.map(|rule| rule.to_string()),
        })
    });
    described.collect()
}
