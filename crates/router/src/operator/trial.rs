//! Serves `POST /cairn/trial`: starts or renews a trial, and returns the trial's requests and the pool's engines.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use cairn_index::Role;
use cairn_routing::{Micros, PolicyConfig, ViewState};
use http::StatusCode;

use crate::PASS_THROUGH;
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::other_routers::base_url;
use crate::fleet::pool::Pool;
use crate::operator::{Operator, demand, findings};
use crate::pipeline::trials::lease::{Lease, Rival};
use crate::proxy::client_body::ClientBody;
use crate::trial::{Decoding, Engine, Page, Poll};

/// Limits of a poll's lists, which every request of the trial searches.
const TURNS_MAX: usize = 64;
const SPARE_MAX: usize = 10_000;
/// Longest SLO in ms: a day.
const SLO_MS_MAX: u64 = 86_400_000;

/// Responds to a poll with the JSON of a [`Page`].
pub(crate) async fn serve(operator: &Operator, body: &mut ClientBody) -> Result<String, ApiError> {
    let poll = serde_json::from_slice::<Poll>(&operator.bodies.read(body, false).await?.bytes).ok();
    let poll = poll.filter(|poll| {
        let are_slos_valid = poll.slos_ms.iter().flatten().all(|ms| (1..=SLO_MS_MAX).contains(ms));
        poll.turns.len() <= TURNS_MAX && poll.spare.len() <= SPARE_MAX && are_slos_valid
    });
    let poll = poll.ok_or_else(|| {
        let message = "the body is no valid poll; use `cairn trial` of this release, with SLOs from 1 ms to a day";
        ApiError::invalid("invalid_value", message)
    })?;
    let (fleet, trials, now) = (operator.cluster.fleet(), &operator.preparer.trials, Instant::now());
    let name = match trials.pool_of(poll.id, now) {
        Some(name) => name,
        None => find_pool(&fleet, poll.pool.as_deref())?.name.clone(),
    };
    // A pool may lose all engines during a trial.
    let pool = fleet.pool(&name).cloned();
    let pool = pool.unwrap_or_else(|| {
        Arc::new(Pool {
            settings: fleet.settings.get(&name).cloned().unwrap_or_default(),
            ..Pool::new(name)
        })
    });
    let (rival, engines) = (rival(operator, &pool, &poll.against)?, engines(&pool));
    let of_role = |is_prefill| engines.iter().filter(|engine| engine.is_prefill == is_prefill).count() as u32;
    let lease = trials.running_or(
        &pool.name,
        now,
        Lease::new(&poll, rival, [true, false].map(of_role), now),
    );
    if lease.id != poll.id {
        let message =
            "another trial runs on this pool; stop it first. One whose command has died ends within ten seconds";
        return Err(ApiError::new(
            StatusCode::CONFLICT,
            "invalid_request_error",
            "trial_running",
            message,
        ));
    }
    let collected = lease.renew(poll, now);
    let slos = fleet.targets_of(&pool.name);
    let other = operator.cluster.other_routers.of(Some(&pool));
    let mut routers = operator.cluster.routers.list(now);
    routers.retain(|router| router.name != operator.name);
    let page = Page {
        router: operator.name.clone(),
        part: lease.part,
        pool: pool.name.clone(),
        rival_url: other.filter(|_| rival == Rival::Router).map(|other| other.url.clone()),
        slos_ms: [slos.first_token, slos.output_token].map(|time| time.map(|Micros(us)| us / 1_000)),
        ended: collected.ended,
        first: collected.first,
        open: collected.open,
        dropped: collected.dropped,
        rescued: collected.rescued,
        unexplained: unexplained(operator, &pool),
        engines,
        decoding: decoding(operator, &pool),
        needed_by_role: demand::of(operator, &pool.name).engines_by_role(),
        routers: (operator.cluster.view().state() == ViewState::Current).then_some(routers),
        changes: findings::switch::changes(operator, &pool),
    };
    // A full buffer takes too long for a thread that also carries requests.
    let writing = tokio::task::spawn_blocking(move || serde_json::to_string(&page).expect("a page has no maps"));
    writing
        .await
        .map_err(|_| ApiError::unavailable("draining", "this router is shutting down"))
}

fn find_pool<'a>(fleet: &'a Fleet, name: Option<&str>) -> Result<&'a Arc<Pool>, ApiError> {
    let found = match name {
        Some(name) => fleet.pool_called(name),
        None => fleet.only_pool(),
    };
    found.filter(|pool| pool.is_known()).ok_or_else(|| {
        let known = fleet.pools.iter().filter(|pool| pool.is_known());
        let names: Vec<&str> = known.map(|pool| pool.name.as_str()).collect();
        if names.is_empty() {
            return ApiError::unavailable(
                "no_engine",
                "the router knows no pool yet; wait until its engines are ready",
            );
        }
        let message = format!("a trial is on one pool; use --pool with one of: {}", names.join(", "));
        ApiError::invalid("pool_missing", message).at("pool")
    })
}

/// A poll can't name an arbitrary address, or an operator's token would be enough to send all prompts there.
fn rival(operator: &Operator, pool: &Pool, against: &str) -> Result<Rival, ApiError> {
    if against != PASS_THROUGH && !against.contains("://") {
        let policy = PolicyConfig::by_name(against).map(|policy| Rival::Policy(policy.name()));
        return policy.map_err(|error| ApiError::invalid("unknown_policy", error.to_string()));
    }
    let message = match operator.cluster.other_routers.of(Some(pool)) {
        Some(other) if against == PASS_THROUGH || base_url(against) == other.url => {
            return Ok(Rival::Router);
        }
        Some(other) => format!(
            "its configuration only allows passing requests through to {}; name that address, or change pass_through_url",
            other.url
        ),
        None => "its configuration allows no other router; set pass_through_url to that router's address, and restart"
            .into(),
    };
    Err(ApiError::new(
        StatusCode::FORBIDDEN,
        "permission_error",
        "address_not_allowed",
        message,
    ))
}

/// The engines and groups that take requests, by name.
fn engines(pool: &Pool) -> Vec<Engine> {
    let mut by_id = BTreeMap::<u64, Engine>::new();
    for worker in pool.workers.iter().filter(|worker| worker.takes_requests()) {
        let engine = by_id.entry(worker.engine_id()).or_insert_with(|| Engine {
            id: worker.engine_id(),
            name: worker.group().map_or(&worker.engine.url, |group| &group.name).clone(),
            is_prefill: worker.spec.role == Role::Prefill,
            ranks: 0,
            incarnation: 0,
        });
        engine.ranks += 1;
        engine.incarnation = engine.incarnation.wrapping_add(worker.incarnation);
    }
    let mut engines: Vec<Engine> = by_id.into_values().collect();
    engines.sort_by(|a, b| a.name.cmp(&b.name));
    engines
}

fn decoding(operator: &Operator, pool: &Pool) -> Option<Decoding> {
    let serving = pool.workers.iter().filter(|worker| worker.takes_requests());
    let mut decoders = serving.filter(|worker| worker.spec.role != Role::Prefill);
    decoders.try_fold(Decoding::default(), |sum, worker| {
        let report = operator.load_sync.readings.latest(worker.id)?;
        Some(Decoding {
            tokens: sum.tokens.saturating_add(report.generated_tokens?),
            running: sum.running + u64::from(report.running),
        })
    })
}

fn unexplained(operator: &Operator, pool: &Pool) -> u64 {
    let routing = operator.routing.lock();
    let loads = pool.workers.iter().map(|worker| routing.status().load(worker.id));
    loads
        .map(|load| u64::from(load.unexplained_running) + u64::from(load.unexplained_waiting))
        .sum()
}
