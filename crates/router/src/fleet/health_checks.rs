//! Periodically checks whether each engine responds, and whether the engine is paused.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cairn_facts::{Activity, EngineMetrics, NIM_HEALTH_PATH, is_absent};
use cairn_index::Role;
use http::StatusCode;
use rand::RngExt;
use tokio::sync::Notify;

use crate::config::Config;
use crate::fleet::edit_tests::{find_first_rank, test_refused};
use crate::fleet::engine_api::EngineApi;
use crate::fleet::engines::{CheckFailure, Engine, Health};
use crate::fleet::known_engines::Engines;
use crate::fleet::own_requests::{NoResponse, get};
use crate::fleet::properties::{read_fingerprint, read_models, read_settings};
use crate::fleet::reread::Reread;
use crate::fleet::salts::harm::MISSING_FACTS_REMEDY;
use crate::upstream::Upstream;

/// A check that takes longer has failed. An engine's server answers late while reading long prompts.
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);
/// A low `frozen_after_ms` shortens that time, but not below this.
const CHECK_TIMEOUT_MIN: Duration = Duration::from_secs(3);
/// Shortest pause between two checks.
const RECHECK_PAUSE: Duration = Duration::from_millis(100);
/// `/v1/models` is read again after this many passed checks, and so are the settings of an engine without an agent.
const MODELS_EVERY_CHECKS: u64 = 10;
/// The other properties are read again after this many passed checks, in case a restart went unnoticed.
const RUN_EVERY_CHECKS: u64 = 30;
/// SGLang's `/health` generates a token, and gives up after 20 s (`SGLANG_HEALTH_CHECK_TIMEOUT`).
const GENERATION_TIMEOUT: Duration = Duration::from_secs(25);
/// Pause between two such checks.
const GENERATION_INTERVAL: Duration = Duration::from_secs(10);

/// The factor by which checks are more frequent while requests may wait for the end of an engine's pause.
const PAUSE_SPEEDUP: u32 = 5;
const SHORT_PAUSE: Duration = Duration::from_secs(600);
/// Longest pause between two checks of a paused engine that has requests. Each check shows whether it still works on them.
const HELD_INTERVAL: Duration = Duration::from_millis(500);

/// The routes that replace a missing `/health` or `/ping`, the most telling first. Every server has the last one.
const OTHER_HEALTH_PATHS: [&str; 2] = [NIM_HEALTH_PATH, "/v1/models"];

/// The times of the checks.
#[derive(Clone, Copy)]
pub(crate) struct CheckTimes {
    interval: Duration,
    /// An engine that answers nothing for this long is frozen; `None`: never.
    frozen_after: Option<Duration>,
    /// Whether a trainer owns the engines.
    is_training: bool,
}

impl CheckTimes {
    pub(crate) fn of(config: &Config) -> Self {
        Self {
            interval: Duration::from_millis(config.health_check_interval_ms),
            is_training: config.training.enabled,
            frozen_after: Some(Duration::from_millis(config.frozen_after_ms)).filter(|after| !after.is_zero()),
        }
    }
}

/// Checks an engine until the engine is removed and the last request has ended. Notifies `changed` when health or
/// properties change.
pub(crate) async fn check_loop(
    engines: Arc<Engines>,
    engine: Arc<Engine>,
    upstream: Upstream,
    times: CheckTimes,
    changed: Arc<Notify>,
) {
    if times.is_training {
        // Trainers release the memory of idle engines without a pause. Such an engine must not generate.
        return check_server(&engines, &engine, &upstream, times, &changed).await;
    }
    tokio::join!(
        check_server(&engines, &engine, &upstream, times, &changed),
        check_scheduler(&engines, &engine, &upstream, &changed),
    );
}

async fn check_server(
    engines: &Engines,
    engine: &Arc<Engine>,
    upstream: &Upstream,
    times: CheckTimes,
    changed: &Notify,
) {
    let (interval, mut round) = (times.interval, 0u64);
    let mut is_reported = false;
    // The round of the next regular reading of the models.
    let mut models_round = 0;
    let (mut silent_since, mut knows_ranks, mut absent_paths) = (None, false, 0);
    let mut reread = Reread::default();
    while engines.contains(engine) || engine.is_awaited() {
        let (began, is_asked) = (Instant::now(), engine.take_models_outdated());
        // The list of models also has the type, which determines the check.
        let mut has_changed = engine.served().is_none() && read_models(engine, upstream).await;
        let result = check(engine, upstream, times, &mut silent_since, &mut absent_paths, changed).await;
        let passed = result.is_ok();
        if !passed || round.is_multiple_of(RUN_EVERY_CHECKS) {
            // Another server may have taken the address.
            absent_paths = 0;
        }
        let models_due = is_asked || round >= models_round;
        if passed && models_due {
            models_round = round + MODELS_EVERY_CHECKS;
        }
        let mut seen = None;
        if passed && (models_due || engine.pause.is_shown()) {
            seen = Activity::read(&EngineApi::new(engine, upstream, CHECK_TIMEOUT), engine.engine_type()).await;
            engine.pause.set_shown(seen.is_some());
        }
        // SGLang reports a pause and a failed check of its scheduler alike.
        let seen = match seen {
            Some(Activity::Paused) if engine.is_in_long_step() => Activity::Running,
            other => other.unwrap_or_default(),
        };
        let has_resumed = engine.is_asleep() && seen == Activity::Running;
        let weights_due = has_resumed || pairs_may_change(engine) || (reread.is_due(round) && engine.awaits_weights());
        // Read before the engine gets requests again: the engine may have restarted, or have got new weights during the
        // pause.
        if passed && !has_changed && (models_due || weights_due) {
            has_changed |= read_models(engine, upstream).await;
        }
        let may_have_restarted = passed && engine.take_run_outdated();
        if may_have_restarted {
            engine.edits.forget();
            knows_ranks = false;
        }
        if passed && engine.has_ranks.load(Ordering::Acquire) && !std::mem::replace(&mut knows_ranks, true) {
            find_first_rank(engine, upstream).await;
        }
        let run_due = may_have_restarted || (passed && round.is_multiple_of(RUN_EVERY_CHECKS));
        let sizes_due = passed && times.is_training && round.is_multiple_of(MODELS_EVERY_CHECKS);
        let settings_due = run_due || sizes_due || (passed && reread.is_due(round) && engine.awaits_settings());
        let settings_due = settings_due || result.as_ref().is_err_and(|failure| can_tell_caches(engine, failure));
        let changes = tokio::join!(async { run_due && read_fingerprint(engine, upstream).await }, async {
            settings_due && read_settings(engine, upstream, times.is_training).await
        },);
        has_changed |= changes.0 || changes.1;
        has_changed |= passed && engine.pause.set(seen);
        has_changed |= engine.record_check(result);
        report_health(engine, &mut is_reported);
        if passed && reread.update(round, engine.awaits_settings() || engine.awaits_weights()) {
            report_missing_facts(engine);
        }
        round += u64::from(passed);
        if is_asked {
            *engine.read.lock() = Some(began);
        }
        if has_changed {
            changed.notify_one();
        }
        if passed && !engine.is_asleep() {
            test_refused(engine, upstream).await;
        }
        let has_held_requests = passed && !times.is_training && engine.is_asleep() && engine.is_awaited();
        if has_held_requests {
            read_work_in_pause(engine, upstream).await;
        }
        // Failed requests cause further checks, but not a check per request.
        tokio::time::sleep(RECHECK_PAUSE.min(interval / 10)).await;
        // Jitter, so that the checks of several routers don't synchronise.
        let mut pause = interval.mul_f64(rand::rng().random_range(0.75..1.05));
        if engine.pause.age().is_some_and(|age| age < SHORT_PAUSE) {
            pause /= PAUSE_SPEEDUP;
        }
        if has_held_requests {
            pause = pause.min(HELD_INTERVAL);
        }
        let _ = tokio::time::timeout(pause, engine.wait_for_recheck()).await;
    }
}

/// Whether an engine that fails its checks responds all the same, and its caches are still unknown. Another router may use it, so that
/// doubt would cost the whole pool its hits.
fn can_tell_caches(engine: &Engine, failure: &CheckFailure) -> bool {
    let responds = matches!(failure, CheckFailure::Status(_) | CheckFailure::Unready(_)) && engine.served().is_some();
    let is_unknown = engine.settings().is_none() || engine.why_settings_lack().is_some();
    responds && is_unknown && !engine.is_registered()
}

/// Reads the counters of a paused engine. vLLM reports a graceful pause at once, and goes on with its running requests.
async fn read_work_in_pause(engine: &Engine, upstream: &Upstream) {
    let api = EngineApi::new(engine, upstream, CHECK_TIMEOUT);
    let page = EngineMetrics::read(&api, engine.engine_type()).await;
    if let Some(load) = page.ok().flatten().and_then(|page| page.load(0, 1)) {
        engine.pause.note_load(load);
    }
}

/// Logs changes of an engine's health. `is_reported`: the log says that the engine fails checks.
fn report_health(engine: &Engine, is_reported: &mut bool) {
    match engine.health() {
        Health::Unhealthy if !*is_reported => {
            *is_reported = true;
            tracing::warn!(
                engine = engine.url,
                reason = engine.check_failure(),
                "the engine fails its health checks and gets no requests"
            );
        }
        Health::Healthy if *is_reported => {
            *is_reported = false;
            tracing::info!(engine = engine.url, "the engine passes its health checks again");
        }
        Health::Unknown | Health::Healthy | Health::Unhealthy => {}
    }
}

fn report_missing_facts(engine: &Engine) {
    if !engine.is_registered()
        && let Some(facts) = engine.missing_facts()
    {
        tracing::warn!(
            engine = engine.url,
            "the engine doesn't report {facts}, so it gets no requests that need a `cache_salt`; {MISSING_FACTS_REMEDY}"
        );
    }
}

/// Whether new weights or a new role could change the engines with which this engine exchanges KV blocks.
fn pairs_may_change(engine: &Engine) -> bool {
    engine.served().is_some_and(|served| {
        let has_weights = served.present.weights.is_some() && engine.exchanges_kv.load(Ordering::Relaxed);
        has_weights || matches!(served.present.role, Some(Role::Prefill | Role::Decode))
    })
}

/// Finds engines whose scheduler hangs though the server responds. The check lasts as long as the current scheduler
/// step, which can take many seconds under load, so a pending check decides nothing.
async fn check_scheduler(engines: &Engines, engine: &Arc<Engine>, upstream: &Upstream, changed: &Notify) {
    let mut has_failed = false;
    while engines.contains(engine) {
        tokio::time::sleep(GENERATION_INTERVAL).await;
        // Other schedulers are watched while the engine has requests.
        let Some(path) = engine.dialect().routes.scheduler_check else {
            continue;
        };
        // A paused engine generates nothing, and would consider itself unhealthy after the check. Only a check that passes ends
        // that state.
        if engine.is_asleep() && engine.health() != Health::Unhealthy && !has_failed {
            continue;
        }
        engine.ask_scheduler(Instant::now());
        let response = get(engine, upstream, path, GENERATION_TIMEOUT).await;
        // A refused connection is found by the other checks.
        has_failed = match response {
            Ok((status, _)) => status == StatusCode::SERVICE_UNAVAILABLE,
            Err(NoResponse::Silence(_)) => true,
            Err(NoResponse::Refusal(_)) => false,
        };
        if engine.set_stuck(has_failed && !engine.is_asleep()) {
            changed.notify_one();
        }
    }
}

/// Checks whether the engine's server is up and the model loaded. A check that is late has failed, but is awaited
/// further: an engine that answers at all isn't frozen. `silent_since` is the start of the first check without an
/// answer. `absent_paths` counts the routes for checks that the server is known to lack.
async fn check(
    engine: &Engine,
    upstream: &Upstream,
    times: CheckTimes,
    silent_since: &mut Option<Instant>,
    absent_paths: &mut usize,
    changed: &Notify,
) -> Result<(), CheckFailure> {
    let other_path = absent_paths.checked_sub(1).map(|at| OTHER_HEALTH_PATHS[at]);
    let routes = &engine.dialect().routes;
    let path = other_path.unwrap_or(routes.health);
    let passes = |status: StatusCode| match routes.health_needs_ok {
        // A missing API key is reported separately, and only routes below `/v1` need a key.
        true => status == StatusCode::OK || (other_path.is_some() && status == StatusCode::UNAUTHORIZED),
        false => !status.is_server_error(),
    };
    let since = *silent_since.get_or_insert_with(Instant::now);
    let limit = times
        .frozen_after
        .unwrap_or(CHECK_TIMEOUT)
        .clamp(CHECK_TIMEOUT_MIN, CHECK_TIMEOUT);
    let timeout = times.frozen_after.unwrap_or_default().max(limit);
    let mut asking = pin!(get(engine, upstream, path, timeout));
    let late = || CheckFailure::Late(format!("{path} takes more than {} s", limit.as_secs()));
    let (response, is_late) = match tokio::time::timeout(limit, &mut asking).await {
        Ok(response) => (response, false),
        Err(_) => {
            if !engine.is_frozen() && engine.record_check(Err(late())) {
                changed.notify_one();
            }
            (asking.await, true)
        }
    };
    if !matches!(response, Err(NoResponse::Silence(_))) {
        *silent_since = None;
    }
    let is_frozen = times.frozen_after.is_some_and(|after| since.elapsed() >= after);
    match response {
        Ok((status, _)) if is_absent(status.as_u16()) && *absent_paths < OTHER_HEALTH_PATHS.len() => {
            *absent_paths += 1;
            Box::pin(check(engine, upstream, times, silent_since, absent_paths, changed)).await
        }
        Ok((StatusCode::SERVICE_UNAVAILABLE, _)) if routes.health_fails_in_long_step => {
            Err(CheckFailure::Unready(format!("{path} has status 503")))
        }
        Ok((status, _)) if !passes(status) => {
            Err(CheckFailure::Status(format!("{path} has status {}", status.as_u16())))
        }
        Err(NoResponse::Silence(reason)) if is_frozen => Err(CheckFailure::Frozen(format!("{path}: {reason}"))),
        Ok(_) | Err(NoResponse::Silence(_)) if is_late => Err(late()),
        Ok(_) => Ok(()),
        Err(NoResponse::Silence(reason) | NoResponse::Refusal(reason)) => Err(CheckFailure::Down(reason)),
    }
}
