//! Writes the record of a finished request as the root span's attributes and as the access log line.

use std::time::{Duration, Instant, SystemTime};

use cairn_telemetry::{ACCESS_LOG, KeyValue, NOTABLE, TraceContext, propagation};
use chrono::{DateTime, SecondsFormat, Utc};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Method, Uri, header};

use super::cache_tier;
use super::finished::{FinishedRequest, Progress};
use super::slow_requests::SlowRequests;
use super::targets::{RequestClass, TargetedRequest};
use crate::api::Endpoint;
use crate::headers::REQUEST_ID;
use crate::metrics::targets::Outcome as TargetOutcome;

/// The facts that only the span and the log line have. Other requests don't pay for them.
pub(super) struct Description {
    span: tracing::Span,
    wanted: Wanted,
    trace: Option<TraceContext>,
    arrived_at: SystemTime,
    method: Method,
    uri: Uri,
    scheme: &'static str,
    host: Option<HeaderValue>,
    /// The `x-request-id` that engines get.
    engine_request_id: Option<HeaderValue>,
    pub engine_type: Option<&'static str>,
    pub model: Option<String>,
    /// The name of the tenant's key.
    pub key: Option<String>,
    /// The name of the last attempt's worker.
    pub worker: Option<String>,
}

/// The head of a request.
pub(crate) struct Arrival<'a> {
    /// The arrival time.
    pub received: Instant,
    /// The HTTP method.
    pub method: &'a Method,
    /// The path and query.
    pub uri: &'a Uri,
    /// `http` or `https`.
    pub scheme: &'static str,
    /// The client's headers.
    pub headers: &'a HeaderMap,
}

/// What is written about a request.
#[derive(Clone, Copy)]
pub(crate) struct Wanted {
    /// The root span is recorded.
    pub span: bool,
    /// The configuration wants access log lines.
    pub log_line: bool,
}

/// Recognizes slow requests by duration and by TTFT.
#[derive(Default)]
pub(super) struct Slow {
    duration: SlowRequests,
    first_token: SlowRequests,
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn rounded_ms(duration: Duration) -> f64 {
    micros(duration) as f64 / 1_000.0
}

fn integer(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// A count of the metrics is only logged where the line doesn't have it already.
fn other_than(counted: u64, logged: Option<u64>) -> Option<u64> {
    (counted > 0 && Some(counted) != logged).then_some(counted)
}

fn retry_reasons(progress: &Progress) -> Option<String> {
    let reasons: Vec<&str> = progress.retries.iter().map(|retry| retry.reason).collect();
    (!reasons.is_empty()).then(|| reasons.join(","))
}

/// The time from the arrival until the last attempt began; `None` without a retry.
fn retried_after_ms(progress: &Progress) -> Option<f64> {
    progress.retries.last().map(|retry| rounded_ms(retry.after))
}

/// Why the trace is exported in any case.
fn notable(request: &FinishedRequest<'_>, slow: &Slow) -> Option<&'static str> {
    let progress = request.progress;
    // Both windows get every request, even a request that is notable for another reason.
    let takes_long = slow.duration.add(micros(request.duration));
    let starts_late = progress.ttft.is_some_and(|time| slow.first_token.add(micros(time)));
    let is_mispredicted = request
        .prediction_error()
        .is_some_and(|error| error > request.tolerated_error());
    let was_refused =
        request.ended.status == 429 || progress.retries.iter().any(|retry| retry.reason == "back_pressure");
    let reasons = [
        (request.ended.is_fault(), "failed"),
        (progress.overflowed || was_refused, "overflowed"),
        (!progress.retries.is_empty(), "retried"),
        (takes_long || starts_late, "slow"),
        (is_mispredicted, "mispredicted"),
        (request.is_late(), "missed_target"),
    ];
    reasons.into_iter().find_map(|(holds, reason)| holds.then_some(reason))
}

impl Description {
    /// The id under which engines know the request, if the client has chosen another one.
    fn other_id_at_engines(&self, progress: &Progress) -> Option<&str> {
        let id = self.engine_request_id.as_ref()?;
        if *id == progress.past.request_id {
            return None;
        }
        id.to_str().ok()
    }

    /// `None` if nothing is `wanted`.
    pub(super) fn new(
        arrival: &Arrival<'_>,
        span: &tracing::Span,
        trace: Option<TraceContext>,
        wanted: Wanted,
    ) -> Option<Box<Self>> {
        if !wanted.span && !wanted.log_line {
            return None;
        }
        Some(Box::new(Self {
            span: span.clone(),
            wanted,
            trace,
            arrived_at: SystemTime::now() - arrival.received.elapsed(),
            method: arrival.method.clone(),
            uri: arrival.uri.clone(),
            scheme: arrival.scheme,
            host: arrival.headers.get(header::HOST).cloned(),
            engine_request_id: arrival.headers.get(REQUEST_ID).cloned(),
            engine_type: None,
            model: None,
            key: None,
            worker: None,
        }))
    }

    /// Completes the root span and writes the access log line.
    pub(super) fn write(&self, request: &FinishedRequest<'_>, slow: &Slow) {
        if self.wanted.span {
            let notable = notable(request, slow);
            // A span's end time is the time of the last entry.
            let _entered = self.span.enter();
            propagation::annotate(&self.span, request.ended.is_fault(), || {
                self.attributes(request, notable)
            });
        }
        if self.wanted.log_line {
            self.log(request);
        }
    }

    /// The root span's attributes: Cairn's own, and the attributes from OpenTelemetry's conventions for HTTP servers
    /// and for generative AI.
    fn attributes(&self, request: &FinishedRequest<'_>, notable: Option<&'static str>) -> Vec<KeyValue> {
        let progress = request.progress;
        let ended = &request.ended;
        let text = |key: &'static str, value: Option<&str>| value.map(|value| KeyValue::new(key, value.to_owned()));
        let label = |key: &'static str, value: Option<&'static str>| value.map(|value| KeyValue::new(key, value));
        let number = |key: &'static str, value: Option<u64>| value.map(|value| KeyValue::new(key, integer(value)));
        let model = self.model.as_deref();
        let prompt_tokens = progress.prompt_tokens.map(u64::from);
        let status = u64::from(ended.status);
        let of_header = || self.host.as_ref()?.to_str().ok()?.parse::<Authority>().ok();
        let server = self.uri.authority().cloned().or_else(of_header);
        let retries = retry_reasons(progress);
        let miss = request.largest_miss();
        let status_text = ended.is_fault().then(|| ended.status.to_string());
        let error_type = status_text.as_deref().map(|status| ended.error.unwrap_or(status));
        let all = [
            label("endpoint", progress.endpoint.map(Endpoint::label)),
            text("pool", progress.pool()),
            text("worker", self.worker.as_deref()),
            // Released as texts.
            text("tokens", prompt_tokens.map(|tokens| tokens.to_string()).as_deref()),
            text("status", Some(&status.to_string())),
            label("code", ended.error),
            text("cairn.request_id", progress.past.request_id.to_str().ok()),
            text("cairn.engine_request_id", self.other_id_at_engines(progress)),
            progress
                .past
                .session
                .map(|hash| KeyValue::new("cairn.session_hash", hash.to_string())),
            text("cairn.tenant", progress.tenant()),
            text("cairn.peer", progress.peer.as_deref()),
            number(
                "cairn.predicted_cached_tokens",
                self.worker.is_some().then_some(progress.predicted.tokens().into()),
            ),
            (self.worker.is_some()).then(|| KeyValue::new("cairn.queue_ms", progress.queue_us as f64 / 1_000.0)),
            progress
                .waited
                .map(|(time, _)| KeyValue::new("cairn.wait_ms", rounded_ms(time))),
            label("cairn.wait_reason", progress.waited.map(|(_, reason)| reason)),
            progress.is_passed.then(|| KeyValue::new("cairn.passed_through", true)),
            number("cairn.retries", Some(progress.retries.len() as u64)),
            text("cairn.retry_reasons", retries.as_deref()),
            retried_after_ms(progress).map(|ms| KeyValue::new("cairn.retried_after_ms", ms)),
            request
                .tpot()
                .map(|time| KeyValue::new("cairn.tpot_ms", rounded_ms(time))),
            label("cairn.miss_cause", miss.map(|(cause, _)| cause.as_str())),
            number("cairn.miss_tokens", miss.map(|(_, tokens)| tokens.into())),
            label(NOTABLE, notable),
            text("http.request.method", Some(self.method.as_str())),
            number("http.response.status_code", Some(status)),
            label("url.scheme", Some(self.scheme)),
            text("url.path", Some(self.uri.path())),
            text("server.address", server.as_ref().map(Authority::host)),
            number(
                "server.port",
                server.as_ref().and_then(|server| server.port_u16()).map(u64::from),
            ),
            text("error.type", error_type),
            label(
                "gen_ai.operation.name",
                progress.endpoint.and_then(|endpoint| endpoint.api().operation),
            ),
            label("gen_ai.provider.name", self.engine_type),
            text("gen_ai.request.model", model),
            number("gen_ai.usage.input_tokens", ended.input_tokens),
            number("gen_ai.usage.output_tokens", ended.output_tokens),
            number("gen_ai.usage.cache_read.input_tokens", ended.cached_tokens),
            number(
                "cairn.inferred_tokens",
                (progress.inferred_tokens > 0).then_some(progress.inferred_tokens.into()),
            ),
            progress
                .ttft
                .map(|time| KeyValue::new("gen_ai.response.time_to_first_chunk", time.as_secs_f64())),
        ];
        let tiers = cache_tier::attributes(progress.predicted, ended.cached_tokens, request.tolerated_error());
        let class = request.class.into_iter().flat_map(class_attributes);
        let targets = request.targeted.into_iter().flat_map(target_attributes);
        all.into_iter()
            .flatten()
            .chain(tiers)
            .chain(class)
            .chain(targets)
            .collect()
    }

    /// Writes the access log line. `cairn replay` reads the line's times and token counts.
    fn log(&self, request: &FinishedRequest<'_>) {
        let &FinishedRequest {
            progress,
            ended,
            duration,
            class,
            targeted,
            ..
        } = request;
        let [target_ttft_ms, target_tpot_ms] = targeted.map(TargetedRequest::targets_ms).unwrap_or_default();
        let arrived_at = DateTime::<Utc>::from(self.arrived_at).to_rfc3339_opts(SecondsFormat::Micros, true);
        let retries = retry_reasons(progress);
        let miss = request.largest_miss();
        tracing::info!(
            target: ACCESS_LOG,
            arrived_at,
            request_id = progress.past.request_id.to_str().unwrap_or_default(),
            engine_request_id = self.other_id_at_engines(progress),
            trace_id = self.trace.map(TraceContext::trace_id_hex),
            session_hash = progress.past.session.map(|hash| hash.to_string()),
            tenant = progress.tenant(),
            key = self.key.as_deref(),
            model = self.model.as_deref(),
            pool = progress.pool(),
            worker = self.worker.as_deref(),
            passed_through = progress.is_passed.then_some(true),
            endpoint = progress.endpoint.map(Endpoint::label),
            status = ended.status,
            code = ended.error,
            prompt_tokens = progress.prompt_tokens,
            output_tokens = ended.output_tokens,
            counted_input_tokens = other_than(request.input_tokens(), progress.prompt_tokens.map(u64::from)),
            counted_output_tokens = other_than(request.output_tokens(), ended.output_tokens),
            predicted_cached_tokens = self.worker.is_some().then_some(progress.predicted.tokens()),
            cached_tokens = ended.cached_tokens,
            miss_cause = miss.map(|(cause, _)| cause.as_str()),
            miss_tokens = miss.map(|(_, tokens)| tokens),
            first_token_ms = progress.ttft.map(rounded_ms),
            tpot_ms = request.tpot().map(rounded_ms),
            duration_ms = rounded_ms(duration),
            retries = progress.retries.len(),
            retry_reasons = retries,
            retried_after_ms = retried_after_ms(progress),
            wait_ms = progress.waited.map(|(time, _)| rounded_ms(time)),
            wait_reason = progress.waited.map(|(_, reason)| reason),
            class = class.map(|class| class.number),
            class_name = class.and_then(|class| class.name.as_deref()),
            target_ttft_ms,
            target_tpot_ms,
            target_outcome = request.target_outcome().map(TargetOutcome::as_str),
            "request"
        );
    }
}

fn class_attributes(class: &RequestClass) -> impl Iterator<Item = KeyValue> {
    let name = class.name.clone().map(|name| KeyValue::new("cairn.class_name", name));
    std::iter::once(KeyValue::new("cairn.class", i64::from(class.number))).chain(name)
}

/// The root span's attributes of a request with targets.
fn target_attributes(request: &TargetedRequest) -> impl Iterator<Item = KeyValue> {
    let [first_token, later_tokens] = request.targets_ms();
    let outcome = request.outcome();
    let all = [
        first_token.map(|ms| KeyValue::new("cairn.target_ttft_ms", integer(ms))),
        later_tokens.map(|ms| KeyValue::new("cairn.target_tpot_ms", integer(ms))),
        outcome.map(|outcome| KeyValue::new("cairn.target_outcome", outcome.as_str())),
    ];
    all.into_iter().flatten()
}
