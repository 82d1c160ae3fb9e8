//! Records decisions and responses: spans, metrics, debug headers, the list of recent decisions, and the comparison of
//! predicted with actual cache hits.

pub(crate) mod cache_feedback;
pub(crate) mod first_output;
pub(crate) mod journal;
pub(crate) mod slow_requests;
pub(crate) mod sse;

use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use cairn_index::WorkerId;
use cairn_routing::{CandidateTerms, Choice, DecisionRecord, Ending};
use cairn_telemetry::TraceContext;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, header};

use crate::body::Endpoint;
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::pool::Worker;
use crate::front::response::ResponseBody;
use crate::metrics::savings::{Account, CacheUse};
use crate::metrics::{Metrics, Reason, RequestLabels, TierLabel, status_class};
use crate::pipeline::admit::in_flight::InFlightGuard;
use crate::pipeline::choose::decisions::PastDecision;
use crate::pipeline::choose::explain::KeySummary;
use crate::pipeline::choose::routing_core::{Decision, Reservation};
use crate::pipeline::prepare::routing_request::RoutingRequest;
use crate::pipeline::send::UpstreamResponse;
use crate::pipeline::send::headers::REQUEST_ID;
use crate::pipeline::track::cache_feedback::CacheFeedback;
use crate::pipeline::track::journal::{Ended, Journal};
use crate::pipeline::track::sse::{SseReader, StreamFormat, Usage};
use crate::proxy::forward::StartedResponse;
use crate::proxy::relay::{Observer, Relay, RelayEnd};
use crate::state::Router;
use crate::tokenize::Degraded;

/// Maximum number of candidates that are recorded as events of a `select_worker` span.
const SPAN_CANDIDATES_MAX: usize = 8;
/// Weight of one request in the running mean of the prediction error.
const PREDICTION_ERROR_WEIGHT: f64 = 0.05;

/// A request, for as long as it and its response are being served.
pub(crate) struct Exchange {
    /// The router.
    pub router: Arc<Router>,
    /// Counts the request as in flight.
    pub _guard: InFlightGuard,
    /// When the request arrived.
    pub received: Instant,
    /// Its endpoint.
    pub endpoint: Endpoint,
    /// Whether the client requested a stream.
    pub streamed: bool,
    /// Its journal, which ends with the response. Empty before there is one.
    pub journal: Journal,
    /// Counts what the cache saved.
    pub account: Arc<Account>,
    /// Its trace.
    pub trace: TraceContext,
    /// Its id.
    pub request_id: HeaderValue,
    /// Whether an operator requested debug headers.
    pub debug: bool,
    /// Whether the predicted cache hit can be compared with the engine's number, because all token ids are known.
    pub comparable: bool,
    /// Whether the engine reuses cached blocks for this request. Otherwise, its number of cached tokens says nothing about
    /// the cache.
    pub uses_cache: bool,
    /// Length of all prompts in tokens.
    pub prompt_tokens: u32,
}

/// Name of the worker that will send the response; empty if it was just removed.
pub(crate) fn chosen_worker(fleet: &Fleet, choice: &Choice) -> String {
    let worker = fleet.worker(choice.answering_worker());
    worker.map(|(_, worker)| worker.name()).unwrap_or_default()
}

/// Records a decision: in its span, in metrics, and for operators.
pub(crate) fn record_decision(
    fleet: &Fleet,
    request: &RoutingRequest<'_>,
    decision: &Decision,
    record: Option<DecisionRecord>,
    exchange: &Exchange,
    span: &tracing::Span,
) {
    let (choice, router) = (&decision.choice, &exchange.router);
    let (metrics, view) = (router.metrics(), router.cluster().view());
    if !span.is_disabled() {
        span.record("reason", choice.reason.as_str());
        span.record("worker", chosen_worker(fleet, choice).as_str());
        span.record("predicted_tokens", choice.predicted.tokens());
        span.record("view_age_ms", view.age_ms());
    }
    metrics.overlap_tokens.inc_by(u64::from(choice.predicted.tokens()));
    let reuse = choice.predicted;
    let tiers = [
        ("gpu", reuse.gpu),
        ("cpu", reuse.cpu),
        ("peer", reuse.peer),
        ("shared", reuse.shared),
    ];
    for (tier, tokens) in tiers.into_iter().filter(|(_, tokens)| *tokens > 0) {
        let counter = metrics.overlap_tier_tokens.get_or_create(&TierLabel { tier });
        counter.inc_by(u64::from(tokens));
    }
    metrics.prompt_tokens.inc_by(u64::from(request.prompt_tokens));
    if let Some(shadow) = decision.shadow {
        let same = shadow.worker == choice.prefill_worker();
        let reason = if same { "same" } else { "other" };
        metrics.shadow.get_or_create(&Reason { reason }).inc();
        metrics.shadow_new_tokens.inc_by(u64::from(shadow.new_tokens));
        metrics.new_tokens.inc_by(u64::from(choice.terms.new_tokens));
    }
    let Some(record) = record else { return };
    span.record("policy", record.policy.name());
    if tracing::enabled!(target: "cairn::trace", tracing::Level::INFO) {
        record_candidates(fleet, &record);
    }
    let at_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_millis());
    router.decisions().push(PastDecision {
        request_id: exchange.request_id.clone(),
        trace: exchange.trace,
        at_ms: u64::try_from(at_ms).unwrap_or(u64::MAX),
        endpoint: exchange.endpoint.label(),
        degraded: request.degraded.map(Degraded::as_str),
        applied: view.applied(),
        took_us: u64::try_from(decision.took.as_micros()).unwrap_or(u64::MAX),
        shadow: decision.shadow.map(|shadow| shadow.worker),
        keys: KeySummary::new(view, request),
        record,
    });
}

/// Records the cheapest candidates as events of the current span.
fn record_candidates(fleet: &Fleet, record: &DecisionRecord) {
    let mut rows: Vec<CandidateTerms> = record.candidates.iter().map(CandidateTerms::from).collect();
    rows.sort_by(|a, b| a.cost_ms.total_cmp(&b.cost_ms));
    for row in rows.iter().take(SPAN_CANDIDATES_MAX) {
        let worker = fleet.worker(WorkerId(row.worker)).map(|(_, worker)| worker.name());
        tracing::event!(
            target: "cairn::trace",
            tracing::Level::INFO,
            worker = worker.unwrap_or_default(),
            eligible = row.eligible,
            why_not = row.ineligible_reason.map_or("", |reason| reason.as_str()),
            gpu_tokens = row.gpu_tokens,
            cpu_tokens = row.cpu_tokens,
            shared_tokens = row.shared_tokens,
            speculative_tokens = row.speculative_tokens,
            in_flight = row.in_flight,
            queue_ms = row.queue_ms,
            fetch_ms = row.fetch_ms,
            prefill_ms = row.prefill_ms,
            cost_ms = row.cost_ms,
            "candidate"
        );
    }
}

/// Relays an engine's response to the client, and observes it to its end.
pub(crate) fn respond(
    mut exchange: Exchange,
    upstream: UpstreamResponse,
    reservation: Reservation,
    choice: &Choice,
    (request, worker): (&RoutingRequest<'_>, Option<&Worker>),
) -> Response<ResponseBody> {
    let debug = exchange.debug;
    // Another rank's number of cached tokens says nothing about this one's cache.
    let addressed = worker.filter(|worker| worker.is_addressed_at(exchange.endpoint));
    exchange.comparable &= addressed.is_some();
    let feedback = addressed.map(|worker| CacheFeedback::new(request, choice, worker));
    let mut response = relay(exchange, upstream, Some(reservation), feedback);
    if debug {
        add_debug_headers(response.headers_mut(), choice, worker);
    }
    response
}

/// Answers a request that no engine takes because of its load. Its reservation was already released.
///
/// A status of 429 with `retry-after` makes clients wait; after 503 without it, many repeat the request at once.
pub(crate) fn respond_overloaded(
    exchange: Exchange,
    upstream: UpstreamResponse,
) -> Result<Response<ResponseBody>, ApiError> {
    let error = ApiError::overloaded(upstream.response.retry_after());
    if upstream.response.head.status != StatusCode::TOO_MANY_REQUESTS {
        return Err(error);
    }
    // The engine's own message may name the limit that was reached.
    let mut response = relay(exchange, upstream, None, None);
    let seconds = HeaderValue::from(error.retry_after.unwrap_or(1));
    response.headers_mut().entry(header::RETRY_AFTER).or_insert(seconds);
    Ok(response)
}

fn relay(
    exchange: Exchange,
    upstream: UpstreamResponse,
    reservation: Option<Reservation>,
    feedback: Option<CacheFeedback>,
) -> Response<ResponseBody> {
    let UpstreamResponse {
        worker,
        response,
        strip_usage,
    } = upstream;
    let metrics = exchange.router.metrics();
    let status = response.head.status;
    let labels = RequestLabels {
        endpoint: exchange.endpoint.label(),
        status: status_class(status),
    };
    metrics.requests.inc(&labels);
    exchange.router.recent().history.count_response(status);
    let format = StreamFormat::of(exchange.endpoint);
    let events = (response.is_event_stream() && status.is_success()).then(|| SseReader::new(format, strip_usage));
    let length = if events.is_some() { None } else { response.length };
    let request_id = exchange.request_id.clone();
    let streamed = exchange.streamed && status.is_success();
    let observer = ResponseObserver {
        predicted: reservation.as_ref().map_or(0, Reservation::predicted),
        exchange,
        reservation,
        worker,
        status,
        feedback,
    };
    let StartedResponse {
        mut head, first, rest, ..
    } = response;
    head.headers.entry(REQUEST_ID).or_insert(request_id);
    let relay = Relay::new(first, rest, events, streamed, length, Box::new(observer));
    Response::from_parts(head, ResponseBody::Relay(Box::new(relay)))
}

fn add_debug_headers(headers: &mut HeaderMap, choice: &Choice, worker: Option<&Worker>) {
    let mut put = |name: &'static str, value: String| {
        if let Ok(value) = HeaderValue::from_str(&value) {
            headers.insert(HeaderName::from_static(name), value);
        }
    };
    put("x-cairn-worker", worker.map(Worker::name).unwrap_or_default());
    put("x-cairn-overlap", choice.predicted.tokens().to_string());
    put("x-cairn-overlap-gpu", choice.predicted.gpu.to_string());
    put("x-cairn-overlap-cpu", choice.predicted.cpu.to_string());
    put("x-cairn-reason", choice.reason.as_str().to_string());
    put("x-cairn-cost-ms", format!("{:.3}", choice.terms.cost().ms()));
}

/// Observes one response.
struct ResponseObserver {
    exchange: Exchange,
    reservation: Option<Reservation>,
    worker: WorkerId,
    status: StatusCode,
    /// Prompt tokens that were predicted to be cached.
    predicted: u32,
    /// Sent once the engine reports its cached tokens.
    feedback: Option<CacheFeedback>,
}

impl Observer for ResponseObserver {
    fn on_first_output(&mut self) {
        let exchange = &mut self.exchange;
        let ttft = exchange.received.elapsed();
        exchange.router.metrics().ttft_seconds.observe(ttft.as_secs_f64());
        exchange.router.recent().history.add_ttft(ttft);
        exchange.journal.first_token();
        if let Some(reservation) = &mut self.reservation {
            reservation.first_token();
        }
    }

    fn on_end(&mut self, end: RelayEnd, usage: Option<Usage>) {
        let metrics = self.exchange.router.metrics();
        metrics.responses_ended.inc(&Reason { reason: end.label() });
        let reservation = self.reservation.take();
        let reported = usage.as_ref().and_then(Usage::cached);
        let cached = reservation
            .as_ref()
            .and_then(|reservation| reservation.cached(reported))
            .filter(|_| self.exchange.uses_cache);
        self.exchange.journal.end(Ended {
            status: self.status.as_u16(),
            error: (end != RelayEnd::Done).then(|| end.label()),
            failed: end == RelayEnd::UpstreamBroken,
            output_tokens: usage.as_ref().and_then(|usage| usage.completion_tokens),
            cached_tokens: cached,
            comparable: self.exchange.comparable,
        });
        let Some(reservation) = reservation else { return };
        let ending = match end {
            RelayEnd::ClientGone => Ending::Cancelled,
            RelayEnd::UpstreamBroken => Ending::Fault,
            RelayEnd::Done if self.status.is_success() => Ending::Done {
                cached_tokens: cached.map(|tokens| u32::try_from(tokens).unwrap_or(u32::MAX)),
            },
            RelayEnd::Done if matches!(self.status.as_u16(), 429 | 503) => Ending::PushedBack { after: None },
            RelayEnd::Done if self.status.is_client_error() => Ending::Refused,
            RelayEnd::Done => Ending::Fault,
        };
        if let (Ending::Done { .. }, Some(cached)) = (ending, cached) {
            if self.exchange.comparable {
                record_prediction(metrics, self.predicted, cached, self.exchange.prompt_tokens);
            }
            if let Some(feedback) = self.feedback.take() {
                let cached = u32::try_from(cached).unwrap_or(u32::MAX);
                feedback.send(&self.exchange.router, self.worker, self.predicted, cached);
            }
        }
        let speeds = reservation.finish(ending, Some(self.worker));
        if matches!(ending, Ending::Done { .. }) {
            self.exchange.account.add(CacheUse {
                prompt_tokens: self.exchange.prompt_tokens,
                reported: if self.exchange.uses_cache { cached } else { Some(0) },
                predicted: self.predicted,
                speeds,
            });
        }
    }
}

/// Compares the predicted with the actual number of cached prompt tokens.
fn record_prediction(metrics: &Metrics, predicted: u32, cached: u64, prompt_tokens: u32) {
    metrics.predicted_tokens.inc_by(u64::from(predicted));
    metrics.cached_tokens.inc_by(cached);
    metrics.audited_prompt_tokens.inc_by(u64::from(prompt_tokens));
    let error = (f64::from(predicted) - cached as f64).abs() / f64::from(prompt_tokens.max(1));
    let mean = metrics.prediction_error_ratio.get();
    // Not an atomic update: losing one barely changes a running mean.
    metrics
        .prediction_error_ratio
        .set(mean + (error - mean) * PREDICTION_ERROR_WEIGHT);
}
