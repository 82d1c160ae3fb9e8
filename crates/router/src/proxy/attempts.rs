//! Serves a request from its arrival to the first bytes of the response: parse, tokenize, select a worker, forward;
//! with retries.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use cairn_index::{WorkerId, WorkerOverlap};
use cairn_routing::{Choice, Ending, KeySource, MAX_ATTEMPTS, Micros, Plan, PolicyConfig};
use cairn_telemetry::{TraceContext, propagation};
use http::{HeaderValue, Response, StatusCode, header};
use hyper::body::Incoming;
use tokio::sync::Mutex;
use tracing::Instrument;

use crate::body::Endpoint;
use crate::body::form;
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::front::response::ResponseBody;
use crate::metrics::{PolicyLabel, Reason};
use crate::operator;
use crate::pipeline::admit::in_flight::InFlightGuard;
use crate::pipeline::choose::kv_source::KvSource;
use crate::pipeline::choose::policies::pool_policy_name;
use crate::pipeline::choose::routing_core::{Decision, Reservation};
use crate::pipeline::prepare::routing_request::RoutingRequest;
use crate::pipeline::prepare::{ExplainOptions, RequestHead, parse, prepare, scan, target_of};
use crate::pipeline::send::headers::{API_KEY, add_forwarded_for};
use crate::pipeline::send::{Attempt, Outcome};
use crate::pipeline::track::journal::{Arrival, Ended, Journal, Wanted};
use crate::pipeline::track::{self, Exchange};
use crate::proxy::split;
use crate::proxy::upload::Upload;
use crate::proxy::upstream::UpstreamError;
use crate::state::Router;

/// Serves one request.
pub(crate) async fn serve(
    router: &Arc<Router>,
    guard: InFlightGuard,
    head: RequestHead,
    body: &mut Incoming,
    request_id: &HeaderValue,
) -> Result<Response<ResponseBody>, ApiError> {
    let caller = propagation::extract(&head.headers);
    let span = tracing::info_span!("router.request", otel.kind = "server");
    if let Some(caller) = caller {
        propagation::set_parent(&span, caller);
    }
    let own = propagation::recorded(&span);
    let trace = Trace {
        context: own
            .map(|(context, _)| context)
            .or(caller)
            .unwrap_or_else(|| TraceContext::generate(false)),
        is_recorded: own.is_some() || caller.is_some(),
    };
    let config = router.config();
    let wanted = Wanted {
        span: own.is_some_and(|(_, is_recorded)| is_recorded),
        log_line: config.access_log,
    };
    let arrival = Arrival {
        received: head.received,
        method: &head.method,
        uri: &head.uri,
        scheme: config.security.tls_cert_file.as_ref().map_or("http", |_| "https"),
        headers: &head.headers,
        request_id,
    };
    let known_trace = trace.is_recorded.then_some(trace.context);
    let mut journal = Journal::new(&arrival, &span, known_trace, wanted, router.slow());
    let served = {
        // Pinned before it is instrumented. Instrumented by value, the large future would be copied.
        let serving = pin!(serve_in_span(
            router,
            guard,
            head,
            body,
            trace,
            request_id,
            &mut journal
        ));
        serving.instrument(span).await
    };
    if let Err(error) = &served {
        journal.end(Ended {
            status: error.status.as_u16(),
            error: Some(error.code),
            ..Ended::default()
        });
    }
    served
}

async fn serve_in_span(
    router: &Arc<Router>,
    guard: InFlightGuard,
    head: RequestHead,
    body: &mut Incoming,
    trace: Trace,
    request_id: &HeaderValue,
    journal: &mut Journal,
) -> Result<Response<ResponseBody>, ApiError> {
    if router.is_draining() {
        return Err(ApiError::unavailable(
            "draining",
            "this router is shutting down; send the request to another one",
        ));
    }
    let expects_continue = head.headers.contains_key(header::EXPECT);
    // The model has to be known to choose an engine. The rest of a large form is passed on while it arrives.
    let has_model =
        |start: &[u8]| head.endpoint == Some(Endpoint::Other) && form::field(&head.headers, start, "model").is_some();
    let held = router.bodies().read_until(body, expects_continue, has_model).await?;
    let upload = if held.is_whole {
        None
    } else {
        Some(Upload::new(held.bytes.clone(), body, router.bodies().limits()))
    };
    let scanned = scan(&head, &held.bytes)?;
    let mut parsed = parse(router, &head, &scanned)?;
    journal.endpoint(parsed.endpoint);
    let fleet = router.cluster().fleet();
    let target = target_of(&fleet, parsed.model.as_deref())?;
    let tenant = router.tenants().name(parsed.tenant);
    let account = router.metrics().savings.account(&target.pool.name, tenant);
    let engine_type = target.pool.engine_types.first().map(|kind| kind.as_str());
    journal.target(parsed.model.as_deref(), &account, engine_type);
    let options = ExplainOptions::default();
    let request = prepare(router, &fleet, &target, &mut parsed, &head.headers, &options).await?;
    journal.prompt_tokens(request.prompt_tokens);
    let mut headers = head.headers;
    let debug = operator::wants_debug_headers(router, &headers, head.peer);
    if parsed.tenant.is_some() {
        // The key identified the tenant; it isn't the engine's.
        headers.remove(header::AUTHORIZATION);
        headers.remove(API_KEY);
    }
    add_forwarded_for(&mut headers, head.peer.ip());
    let exchange = Exchange {
        router: Arc::clone(router),
        _guard: guard,
        received: head.received,
        endpoint: parsed.endpoint,
        streamed: parsed.fields.stream,
        journal: Journal::default(),
        account,
        trace: trace.context,
        request_id: request_id.clone(),
        debug,
        comparable: request.key_source == KeySource::Exact,
        uses_cache: !parsed.fields.computes_whole_prompt,
        prompt_tokens: request.prompt_tokens,
    };
    let attempt = Attempt {
        parsed: &parsed,
        headers: &headers,
        request_id,
        trace: trace.is_recorded.then_some(trace.context),
        is_repeated: AtomicBool::new(false),
        target,
        upload: upload.map(Mutex::new),
    };
    forward_with_retries(router, &fleet, &request, &attempt, exchange, journal).await
}

/// The trace of a request.
#[derive(Clone, Copy)]
struct Trace {
    context: TraceContext,
    /// Whether the client or the router records it. Engines would otherwise take the context for a decision of the
    /// client not to record the request.
    is_recorded: bool,
}

/// Maximum number of attempts that caused no work, because the engine refused the connection or doesn't know what the
/// request refers to. Each excludes an engine.
const FREE_ATTEMPTS_MAX: u32 = 64;

/// Sends the request to a selected worker. If that fails or is overloaded, tries another one, up to [`MAX_ATTEMPTS`]
/// attempts.
async fn forward_with_retries(
    router: &Router,
    fleet: &Fleet,
    request: &RoutingRequest<'_>,
    attempt: &Attempt<'_>,
    mut exchange: Exchange,
    journal: &mut Journal,
) -> Result<Response<ResponseBody>, ApiError> {
    let mut excluded = request.unsuitable.to_vec();
    let mut last_error: Option<ApiError> = None;
    let mut retry_reason = None;
    let (mut number, mut free_attempts) = (1, 0);
    router.routing().count_request();
    while free_attempts <= FREE_ATTEMPTS_MAX {
        let decision = match select_worker(router, fleet, request, &excluded, &exchange, journal) {
            Ok(decision) => decision,
            Err(error) => return Err(last_error.unwrap_or(error)),
        };
        if let Some(reason) = retry_reason {
            attempt.repeat(journal, reason);
        }
        let Decision {
            choice,
            mut reservation,
            kv_transfer_params,
            ..
        } = decision;
        if number == 1 && free_attempts == 0 {
            let overhead = exchange.received.elapsed().as_secs_f64();
            router.metrics().router_seconds.observe(overhead);
        }
        match send(router, fleet, attempt, &choice, kv_transfer_params, &mut reservation).await? {
            Outcome::Responded(upstream) if upstream.response.is_overloaded() => {
                let retry_after = upstream.response.retry_after();
                let after = retry_after.map(|s| Micros::from_ms(s.saturating_mul(1_000)));
                reservation.finish(Ending::PushedBack { after }, Some(upstream.worker));
                excluded.push(upstream.worker);
                let retries = number < MAX_ATTEMPTS
                    && attempt.can_repeat()
                    && other_worker_exists(router, request, &excluded)
                    && may_retry(router, number, "back_pressure");
                if !retries {
                    if upstream.response.head.status == StatusCode::TOO_MANY_REQUESTS {
                        exchange.journal = std::mem::take(journal);
                    }
                    return track::respond_overloaded(exchange, upstream);
                }
                retry_reason = Some("back_pressure");
                last_error = Some(ApiError::overloaded(retry_after));
                number += 1;
            }
            Outcome::Responded(upstream) => {
                let worker = fleet.worker(upstream.worker).map(|(_, worker)| worker);
                if upstream.response.head.status == StatusCode::NOT_FOUND
                    && let Some(worker) = worker
                {
                    // The engine restarted with another model, or another one has the earlier response.
                    worker.engine.check_now();
                    let ranks = fleet
                        .workers()
                        .filter(|(_, other)| other.engine.url == worker.engine.url);
                    excluded.extend(ranks.map(|(_, rank)| rank.id));
                    if attempt.can_repeat() && other_worker_exists(router, request, &excluded) {
                        reservation.finish(Ending::Refused, Some(upstream.worker));
                        retry_reason = Some("not_found");
                        free_attempts += 1;
                        continue;
                    }
                }
                exchange.journal = std::mem::take(journal);
                return Ok(track::respond(
                    exchange,
                    upstream,
                    reservation,
                    &choice,
                    (request, worker),
                ));
            }
            Outcome::Failed { worker, error } => {
                on_engine_failure(router, fleet, worker, &error, &exchange.request_id);
                retry_reason = Some(error.label());
                reservation.finish(Ending::Fault, Some(worker));
                excluded.push(worker);
                if let UpstreamError::Connect(_) = error {
                    // A refused connection caused no work at the engine, so its retry isn't taken from the budget.
                    last_error = Some(ApiError::unavailable(
                        "engines_unreachable",
                        "no engine accepts connections at the moment; retry the request",
                    ));
                    free_attempts += 1;
                    continue;
                }
                if !attempt.can_repeat() {
                    return Err(ApiError::bad_gateway(
                        "engine_failed",
                        "the engine failed while it received the upload, which the router doesn't keep; send the request again",
                    ));
                }
                last_error = Some(ApiError::bad_gateway(
                    "engine_failed",
                    "the engine failed before it sent a response; retry the request",
                ));
                let retries = number < MAX_ATTEMPTS
                    && other_worker_exists(router, request, &excluded)
                    && may_retry(router, number, error.label());
                if !retries {
                    break;
                }
                number += 1;
            }
        }
    }
    Err(last_error
        .unwrap_or_else(|| ApiError::unavailable("no_engine", "no engine can take the request; retry the request")))
}

/// Sends an attempt to the chosen workers.
async fn send(
    router: &Router,
    fleet: &Fleet,
    attempt: &Attempt<'_>,
    choice: &Choice,
    kv_transfer_params: Option<String>,
    reservation: &mut Reservation,
) -> Result<Outcome, ApiError> {
    match choice.plan {
        Plan::Whole { worker } => {
            let sending = pin!(attempt.send(router.upstream(), fleet, worker, kv_transfer_params));
            if attempt.parsed.fields.stream {
                sending.await
            } else {
                assume_first_token(router, sending, reservation, choice.terms.ttft()).await
            }
        }
        // Boxed, because few requests need it and every request's future would have to hold it.
        Plan::Split { prefill, decode } => {
            Box::pin(split::run(router, fleet, (prefill, decode), attempt, reservation)).await
        }
    }
}

fn other_worker_exists(router: &Router, request: &RoutingRequest<'_>, excluded: &[WorkerId]) -> bool {
    let no_overlap: [WorkerOverlap; 0] = [];
    router
        .routing()
        .explain(&request.facts(excluded), no_overlap.as_slice())
        .is_ok()
}

/// Takes a retry from the budget and counts it under `reason`.
fn may_retry(router: &Router, attempts: u32, reason: &'static str) -> bool {
    let granted = router.routing().try_retry(attempts);
    let reason = if granted { reason } else { "no_budget" };
    router.metrics().retries.get_or_create(&Reason { reason }).inc();
    granted
}

/// Excludes an engine that refused a connection, and checks an engine whose connection broke.
fn on_engine_failure(
    router: &Router,
    fleet: &Fleet,
    worker: WorkerId,
    error: &UpstreamError,
    request_id: &HeaderValue,
) {
    let Some((_, worker)) = fleet.worker(worker) else {
        return;
    };
    let engine = &worker.engine;
    tracing::debug!(
        request_id = request_id.to_str().unwrap_or_default(),
        engine = engine.url,
        kind = error.label(),
        reason = error.reason(),
        "a request to an engine failed"
    );
    match error {
        UpstreamError::Connect(_) => {
            engine.mark_unreachable();
            let ranks = fleet.workers().filter(|(_, other)| other.engine.url == engine.url);
            router.routing().mark_unhealthy(ranks.map(|(_, rank)| rank.id));
        }
        UpstreamError::Broken(_) => engine.check_now(),
    }
}

/// Selects and reserves a worker, and records the decision.
fn select_worker(
    router: &Router,
    fleet: &Fleet,
    request: &RoutingRequest<'_>,
    excluded: &[WorkerId],
    exchange: &Exchange,
    journal: &mut Journal,
) -> Result<Decision, ApiError> {
    let span = tracing::info_span!(
        "select_worker",
        policy = tracing::field::Empty,
        reason = tracing::field::Empty,
        worker = tracing::field::Empty,
        predicted_tokens = tracing::field::Empty,
        view_age_ms = tracing::field::Empty
    );
    let _entered = span.enter();
    let started = Instant::now();
    let overlaps = tracing::info_span!("overlap", blocks = request.keys.len())
        .in_scope(|| request.overlap(router.cluster().view()));
    let facts = request.facts(excluded);
    let routing = router.routing();
    let mut decision = match KvSource::find(request.pool, exchange.endpoint, &overlaps) {
        None => routing.decide(started, &facts, overlaps.as_slice())?,
        Some(source) => {
            let mut decision = routing.decide(started, &facts, &source.reuse(&overlaps))?;
            decision.kv_transfer_params = source.params(&decision.choice);
            decision
        }
    };
    let record = decision.record.take();
    journal.chosen(&decision.choice, || track::chosen_worker(fleet, &decision.choice));
    track::record_decision(fleet, request, &decision, record, exchange, &span);
    let basis = match request.key_source {
        KeySource::Text => "text",
        KeySource::PartialTokens => "partial_tokens",
        KeySource::Exact => "tokens",
    };
    let name = request.policy;
    let name = name.unwrap_or_else(|| pool_policy_name(router.config(), request.pool));
    let policy = PolicyConfig::by_name(name).map_or("kv", |policy| policy.name());
    router.metrics().decisions.inc(&PolicyLabel { policy, basis });
    Ok(decision)
}

/// Waits for a response that isn't streamed, so that its first token can't be observed. After the expected time to the
/// first token, the request stops counting as a waiting prefill.
async fn assume_first_token<T>(
    router: &Router,
    mut sending: Pin<&mut impl Future<Output = T>>,
    reservation: &mut Reservation,
    expected: Micros,
) -> T {
    let due = router.timers().start(Duration::from_micros(expected.0));
    tokio::select! {
        biased;
        sent = sending.as_mut() => return sent,
        () = due.notified() => {}
    }
    reservation.assume_first_token();
    sending.await
}
