//! What is wrong with workers, pools and responses at the moment. Status, console, metrics and `cairn doctor` all show this list.

mod adapters;
mod attainment;
mod caches;
pub(crate) mod configuration;
mod edits;
mod features;
mod groups;
mod limits;
mod list;
mod log;
mod long_prompts;
mod lost_engines;
mod lost_hits;
mod names;
pub(crate) mod objectives;
mod other_traffic;
mod pass_through;
mod peers;
mod priorities;
mod revisions;
mod salts;
pub(crate) mod switch;
mod transfers;
mod waits;
mod watched_files;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_checks::thresholds::{FAILED_RESPONSES_MIN, FAILED_RESPONSES_PERCENT_MIN, RESPONSES_JUDGED_FOR};
use cairn_checks::{Check, Fault};
use cairn_index::LeaseState;
use cairn_proto::v1::{Finding, LockstepGroup, RouterNotes};
use cairn_routing::Condition;
use cairn_routing::thresholds::FAULTS_AMONG;
use prometheus_client::metrics::counter::Counter;

use crate::config::{Config, QueueConfig};
use crate::fleet::Fleet;
use crate::fleet::pool::{Group, Pool, Worker};
use crate::metrics::{FindingLabels, PoolLabel};
use crate::operator::{Operator, credentials};
use crate::pages::finding as page;
use list::{ERROR, Findings, NOTE, WARNING};

/// Time between two notes to the index.
const INTERVAL: Duration = Duration::from_secs(2);
/// Number of intervals over which responses are judged.
const INTERVALS_JUDGED: u64 = RESPONSES_JUDGED_FOR.as_secs() / INTERVAL.as_secs();
/// Maximum number of findings in notes and pages, the worst first.
const FINDINGS_MAX: usize = 200;
/// Maximum number of refused requests that are named.
const QUARANTINED_MAX: usize = 10;

/// Logs the findings, and sends them and the adapters to the index, for as long as the router runs.
pub(crate) async fn publish(operator: Arc<Operator>) {
    let mut other_traffic = other_traffic::OtherTraffic::default();
    let mut episodes = cairn_proto::Episodes::default();
    loop {
        {
            let mut responses = operator.recent.responses.lock();
            responses.push_back(response_counts(&operator));
            if responses.len() as u64 > INTERVALS_JUDGED {
                responses.pop_front();
            }
        }
        let has_trial = |pool: &Pool| operator.preparer.trials.recent(&pool.name, Instant::now()).is_some();
        let is_passed_through = |pool: &Pool| operator.passes_through(pool) || has_trial(pool);
        *operator.recent.other_traffic.lock() = other_traffic.check(&operator, is_passed_through);
        let (fleet, now) = (operator.cluster.fleet(), Instant::now());
        operator.recent.revisions.lock().sample(&fleet, &operator.routing, now);
        drop(fleet);
        let findings = find(&operator);
        episodes.observe(&findings, now).iter().for_each(log::write);
        operator.load_sync.send_notes(notes_with(&operator, findings));
        tokio::time::sleep(INTERVAL).await;
    }
}

/// What the index and the other routers should know.
pub(crate) fn notes(operator: &Operator) -> RouterNotes {
    notes_with(operator, find(operator))
}

fn notes_with(operator: &Operator, findings: Vec<Finding>) -> RouterNotes {
    RouterNotes {
        findings: findings.into_iter().take(FINDINGS_MAX).collect(),
        // The time is read before the calls, which arrive before it.
        unknown_before_ms: operator.cluster.memory.unknown_before_ms(),
        adapters: operator.cluster.memory.adapters(),
        last_tenants: operator.cluster.memory.last_tenants.all(),
        least_used: crate::operator::demand::least_used(operator),
        groups: described_groups(&operator.cluster.fleet()),
        pools: crate::operator::pool_summaries::all(operator),
        url: operator.url.get().cloned().unwrap_or_default(),
        state: Some(configuration::state(operator)),
    }
}

fn down_servers(fleet: &Fleet, group: &Group) -> Vec<String> {
    let down = fleet.ranks_of(group).filter(|rank| rank.engine.is_down());
    let urls: std::collections::BTreeSet<&String> = down.map(|rank| &rank.engine.url).collect();
    urls.into_iter().cloned().collect()
}

fn described_groups(fleet: &Fleet) -> Vec<LockstepGroup> {
    let describe = |pool: &Pool, group: &Group| LockstepGroup {
        pool: pool.name.clone(),
        name: group.name.clone(),
        engine_urls: group.servers.clone(),
        workers: group.workers.iter().map(|worker| worker.0).collect(),
        draining: fleet.ranks_of(group).all(|rank| rank.draining),
        down_urls: down_servers(fleet, group),
    };
    let pools = fleet.pools.iter();
    pools
        .flat_map(|pool| pool.groups().map(move |group| describe(pool, group)))
        .collect()
}

/// The findings for operators' pages.
pub(crate) fn for_status(operator: &Operator) -> Vec<page::Finding> {
    find(operator).into_iter().take(FINDINGS_MAX).map(Into::into).collect()
}

/// The same for the console, with the silent agents that `cairn doctor` finds by itself.
pub(crate) fn for_console(operator: &Operator) -> Vec<page::Finding> {
    let view = operator.cluster.view();
    let silent: Vec<Finding> = {
        let index = view.index();
        let registry = index.registry();
        let silent = registry.engines().filter_map(|(_, worker)| {
            let source = registry.sources.get(&worker.source)?;
            (source.lease != LeaseState::Live && !worker.draining).then_some((&source.agent, worker))
        });
        let by_agent = BTreeMap::from_iter(silent).into_iter().take(FINDINGS_MAX);
        by_agent
            .map(|(agent, worker)| error_of(Fault::of_silent_agent(agent), format!("Host {}", worker.spec.host)))
            .collect()
    };
    let all = silent.into_iter().chain(find(operator)).take(FINDINGS_MAX);
    all.map(Into::into).collect()
}

/// A fault at a place that is neither a pool nor a router.
pub(crate) fn error_of(fault: Fault, place: String) -> Finding {
    Finding {
        check: fault.check.name().into(),
        severity: ERROR.name().into(),
        worker: place,
        problem: fault.problem,
        change: fault.change,
        ..Finding::default()
    }
}

/// Sets the gauge of findings.
pub(crate) fn count(operator: &Operator) {
    let findings = find(operator);
    operator.metrics.findings.clear();
    for Finding {
        pool, check, severity, ..
    } in findings
    {
        let pool = PoolLabel::of(&pool);
        // Alerts leave out notes.
        let severity = if lost_hits::is_check(&check) || check == Check::SlosMissed.name() {
            NOTE.name().to_owned()
        } else {
            severity
        };
        operator
            .metrics
            .findings
            .get_or_create(&FindingLabels { pool, check, severity })
            .inc();
    }
}

fn find(operator: &Operator) -> Vec<Finding> {
    let (fleet, mut findings) = (operator.cluster.fleet(), Findings::default());
    let queue = operator.cluster.live.queue();
    configuration::check(operator, &mut findings);
    // A router that is stopping rejects new requests on purpose.
    if !operator.admission.is_draining() {
        of_responses(operator, &queue, &mut findings);
    }
    of_quarantine(operator, &mut findings);
    limits::check_shares(operator, &mut findings);
    watched_files::check(&mut findings);
    features::check(&operator.metrics.features, &mut findings);
    findings.all.extend(credentials::findings(operator.auth.credentials()));
    findings.all.extend_from_slice(&operator.recent.other_traffic.lock());
    if let Some(objectives) = operator.recent.objectives.get() {
        objectives.check(Instant::now(), &mut findings);
    }
    lost_hits::check(
        &operator.metrics.savings,
        operator.config.training.enabled,
        &mut findings,
    );
    long_prompts::check(&operator.metrics.traffic, &mut findings);
    let events = operator.cluster.view().index().registry().events.clone();
    let engines_of = |name: &str| {
        let workers = fleet.pool(name).into_iter().flat_map(|pool| &pool.workers);
        let workers = workers.filter(|worker| !worker.draining);
        BTreeSet::from_iter(workers.map(|worker| &worker.engine.url)).len()
    };
    lost_engines::check(events.iter(), engines_of, crate::runtime::now_ms(), &mut findings);
    names::check(operator, &fleet, &mut findings);
    let mut waits = waits::Waits::default();
    for pool in &fleet.pools {
        findings.pool.clone_from(&pool.name);
        findings.worker.clear();
        // Engines that have never named their model are no pool that a request could be for.
        let is_starting = !pool.is_known() && fleet.workers().any(|(other, _)| other.is_known());
        if !is_starting {
            of_pool(pool, &operator.config, &queue, &mut findings);
        }
        adapters::check(pool, &mut findings);
        salts::check(pool, &mut findings);
        peers::check(&operator.cluster, pool, &mut findings);
        priorities::check(pool, &queue, &mut findings);
        limits::check_headroom(operator, pool, &mut findings);
        revisions::check(pool, &mut findings);
        revisions::check_worse(operator, pool, &mut findings);
        pass_through::check(operator, pool, &mut findings);
        switch::check(operator, pool, &mut findings);
        groups::check(&fleet, pool, operator.cluster.experts.of(&pool.name), &mut findings);
        // A trainer sends all rollouts of a step at once.
        let is_training = operator.config.training.enabled;
        if !is_training {
            waits.check(operator, &fleet, pool, &mut findings);
            attainment::check(operator, &fleet, pool, &mut findings);
        }
        let locked = operator.routing.lock();
        let routing = locked.status();
        of_model(routing.accuracy(&pool.name), &mut findings);
        let of = |worker: &Worker| routing.condition(worker.id);
        let states: Vec<_> = pool.workers.iter().map(of).collect();
        let (bad_paths, lacks_decoders) = (routing.bad_paths(&pool.name), routing.lacks_decoders(&pool.name));
        drop(locked);
        transfers::check_decoders(pool, lacks_decoders, &mut findings);
        transfers::check_prefill(pool, &mut findings);
        transfers::check_paths(&fleet, &bad_paths, &mut findings);
        let is_paused = is_training
            && states.iter().any(|own| own.stalled.is_some())
            && !states.iter().any(|own| own.serves && own.stalled.is_none());
        if is_paused {
            findings.add(
                NOTE,
                Check::Paused,
                "none of its engines makes progress, so requests stay where they are",
                "nothing during an update of the weights; else read the engines' logs",
            );
        }
        for (worker, mut condition) in pool.workers.iter().zip(states) {
            condition.stalled.take_if(|_| is_paused);
            condition.slowdown.take_if(|_| is_training && !condition.stays_slow);
            findings.worker = worker.name();
            match worker.engine.check_failure() {
                Some(why) if is_starting && is_training => findings.add(
                    WARNING,
                    Check::HealthCheck,
                    format!(
                        "it hasn't answered since it was registered ({why}), so the other engines get all requests"
                    ),
                    "nothing while it starts; else read its log, or remove it with DELETE /workers/ID",
                ),
                Some(_) | None => of_worker(worker, condition, &mut findings),
            }
            salts::check_facts(worker, &mut findings);
            edits::check(pool, worker, &mut findings);
            caches::check(worker, &mut findings);
            caches::check_hits(worker, condition.hits, &mut findings);
            transfers::check(worker, &mut findings);
            let failures = operator.recent.adapter_failures.lock();
            let first = failures.range((worker.engine.url.clone(), String::new())..).next();
            if let Some(((_, name), (_, why))) = first.filter(|((url, _), _)| *url == worker.engine.url) {
                let problem = format!("it lacks the adapter {name}, and loading it fails: {why}");
                findings.add(
                    WARNING,
                    Check::AdapterMissing,
                    problem,
                    "correct the cause, or unload the adapter through a router",
                );
            }
        }
    }
    let router = operator.place();
    for finding in findings
        .all
        .iter_mut()
        .filter(|found| found.pool.is_empty() && found.worker.is_empty())
    {
        finding.router.clone_from(&router);
    }
    findings
        .all
        .sort_by_key(|finding| (finding.severity != ERROR.name(), finding.severity != WARNING.name()));
    findings.all
}

/// All responses, the failed ones, and the rejections for a deadline.
fn response_counts(operator: &Operator) -> [u64; 3] {
    let metrics = &operator.metrics;
    [&metrics.answered, &metrics.failed, &metrics.queue.missed_deadlines].map(Counter::get)
}

fn of_responses(operator: &Operator, queue: &QueueConfig, findings: &mut Findings) {
    let before = operator.recent.responses.lock().front().copied().unwrap_or_default();
    let now = response_counts(operator);
    let [answered, failed, late] = [0, 1, 2].map(|at| now[at] - before[at]);
    let are_many = |count: u64| count >= FAILED_RESPONSES_MIN && count * 100 >= answered * FAILED_RESPONSES_PERCENT_MIN;

    if queue.deadline_ms > 0 && are_many(late) {
        let problem = format!(
            "{late} of the router's {answered} responses of the last minute had status 429 for a deadline, and queue.deadline_ms \
             allows {} s for a first token",
            Duration::from_millis(queue.deadline_ms).as_secs_f64()
        );
        let change = "raise queue.deadline_ms, which is in milliseconds, or add engines if they are busy";
        findings.add(WARNING, Check::Deadline, problem, change);
    }
    if are_many(failed) {
        let problem = format!("{failed} of the router's {answered} responses of the last minute failed or were cut");
        findings.add(
            ERROR,
            Check::FailedRequests,
            problem,
            "open a failed request in the console's Decisions, or with `cairn explain --request ID`; cairn_router_refused_total counts \
             the router's own rejections by cause",
        );
    }
}

fn of_quarantine(operator: &Operator, findings: &mut Findings) {
    let mut refused = operator.routing.quarantined();
    refused.sort_by_key(|(_, rest)| *rest);
    for (origin, _) in refused.iter().take(QUARANTINED_MAX) {
        let id = origin.request_id.to_str().unwrap_or_default();
        let tenant = origin
            .tenant
            .as_ref()
            .map(|tenant| format!(" of tenant {}", tenant.name));
        findings.add(
            ERROR,
            Check::Quarantined,
            format!("request {id}{} was on several engines when they died, so it is refused", tenant.unwrap_or_default()),
            "read those engines' logs, and have the client change the request; it is accepted again after quarantine_ms",
        );
    }
}

fn of_pool(pool: &Pool, config: &Config, queue: &QueueConfig, findings: &mut Findings) {
    let can_serve = |worker: &Worker| !worker.draining && !worker.engine.is_down() && !worker.engine.is_asleep();
    if !pool.workers.is_empty() && !pool.workers.iter().any(can_serve) {
        let is_awaited = |age: Duration| age.as_millis() < queue.wait_for_pause_ms.into();
        let sleeps = |worker: &Worker| worker.engine.is_asleep() && !worker.engine.is_down();
        if pool.paused_for().is_some_and(is_awaited) || (config.training.enabled && pool.workers.iter().any(sleeps)) {
            findings.add(
                NOTE,
                Check::Paused,
                "its engines are paused, so its requests wait",
                "nothing, or resume them",
            );
        } else {
            let problem = format!(
                "all its engines are down, asleep or draining, so {}",
                names::fate(config, queue)
            );
            let is_scaled_to_zero = queue.wait_for_engine_ms > 0 && pool.workers.iter().all(sleeps);
            let severity = if is_scaled_to_zero { NOTE } else { ERROR };
            findings.add(
                severity,
                Check::NoEngine,
                problem,
                "start or wake an engine, or end a drain",
            );
        }
    }
    let limits: BTreeSet<u32> = pool
        .workers
        .iter()
        .filter_map(|worker| worker.engine.max_model_len())
        .collect();
    if let (Some(least), Some(most), 2..) = (limits.first(), limits.last(), limits.len()) {
        let problem = format!("max_model_len is {least} to {most}, so only some of its engines get long requests");
        findings.add(
            NOTE,
            Check::MixedLimits,
            problem,
            "nothing, or start all engines with the same limit",
        );
    }
    let tokenizers = std::collections::BTreeSet::from_iter(pool.variants.iter().map(|group| group.variant)).len();
    if tokenizers > 1 {
        let problem = format!(
            "its engines make tokens of prompts in {tokenizers} ways, so each prompt is tokenized for each of them"
        );
        let change =
            "nothing during a rolling update; else start all engines with the same tokenizer and chat template";
        findings.add(NOTE, Check::MixedTokens, problem, change);
    }
}

fn of_model(accuracy: cairn_routing::Accuracy, findings: &mut Findings) {
    let unfit = accuracy.unfit();
    for (what, errors) in [
        ("to the first token", unfit.first_token),
        ("of whole responses", unfit.output_token),
    ] {
        if let Some(errors) = errors {
            let percent = 100.0 * errors.median;
            let problem = format!(
                "the predicted times {what} are wrong by {percent:.0} %, so choices and deadlines are imprecise"
            );
            let change =
                "look for clients that bypass the routers, engines without an agent, and hosts that lack CPU time";
            findings.add(NOTE, Check::ModelUnfit, problem, change);
        }
    }
}

fn of_worker(worker: &Worker, condition: Condition, findings: &mut Findings) {
    const LOG: &str = "read the engine's log, and restart it if it doesn't recover";
    match worker.engine.check_failure() {
        Some(why) if worker.engine.is_frozen() => {
            findings.add(
                ERROR,
                Check::Frozen,
                format!("it answers nothing, so its requests were given up ({why})"),
                LOG,
            );
        }
        Some(why) if condition.serves && !worker.engine.is_down() => {
            findings.add(
                WARNING,
                Check::HealthCheck,
                format!("it serves, but fails its health checks ({why})"),
                LOG,
            );
        }
        // An operator may have drained it to stop it.
        Some(_) if worker.draining => {}
        Some(why) => findings.add(
            ERROR,
            Check::HealthCheck,
            format!("it fails its health checks ({why})"),
            LOG,
        ),
        None if condition.stalled.is_some() && !worker.engine.is_asleep() => {
            let problem = "it accepts requests and makes no progress, so it is avoided until it answers a probe";
            findings.add(ERROR, Check::Stalled, problem, LOG);
        }
        None => {}
    }
    if let Some(failures) = condition.failures {
        findings.add(
            ERROR,
            Check::Failing,
            format!("{failures} of its last {FAULTS_AMONG} requests failed, and the requests aren't the cause"),
            LOG,
        );
    } else if let Some((cut, all)) = worker.engine.outcomes.cuts(Instant::now()) {
        // `failed_requests` and the alert on cut streams judge the harm. This only names the place.
        let problem = format!("{cut} of its last {all} responses broke off");
        let change = "read the engine's log, and check the time limits of any proxy in front of it";
        findings.add(NOTE, Check::CutsResponses, problem, change);
    }
    if let Some(slowdown) = condition.slowdown {
        let problem = format!(
            "its responses take {slowdown:.0} times as long as other engines take for the same batch, so it is avoided"
        );
        findings.add(
            WARNING,
            Check::Slow,
            problem,
            "check its GPUs' clocks and temperature, and what else runs on its host",
        );
    }
    if condition.rejects {
        let problem = "it has rejected requests as overloaded in the last minute";
        findings.add(
            WARNING,
            Check::Overloaded,
            problem,
            "raise its limit of waiting requests, or add engines",
        );
    }
    if condition.waiting_adapters > 0 {
        let change = "raise --max-loras (vLLM) or --max-device-loras (SGLang), or add engines";
        findings.add(
            WARNING,
            Check::AdapterSlots,
            "requests wait for a free adapter slot",
            change,
        );
    }
}
