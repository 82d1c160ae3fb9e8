//! Collects the events of a request for the root span, the access log line, SLOs and recordings. Costs nothing if none
//! is wanted.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use cairn_routing::{Choice, Reason, Reuse};
use cairn_telemetry::{ACCESS_LOG, KeyValue, NOTABLE, TraceContext, propagation};
use chrono::{DateTime, SecondsFormat, Utc};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Method, Uri, header};

use crate::body::{Endpoint, ScannedBody};
use crate::metrics::savings::Account;
use crate::metrics::targets::Outcome as TargetOutcome;
use crate::pipeline::prepare::routing_request::RoutingRequest;
use crate::pipeline::track::cache_tier;
use crate::pipeline::track::recordings::Followed;
use crate::pipeline::track::slow_requests::SlowRequests;
use crate::pipeline::track::targets::{RequestClass, TargetedRequest};
use crate::pipeline::track::timeliness::Timeliness;
use crate::pipeline::trials::participant::Participant;
use crate::record::{Fate, Outcome, Sender};
use crate::trial::{Outcome as TrialOutcome, Rejection};

/// A prediction is wrong if it differs from the engine's number of cached tokens by this share of the prompt ...
const MISPREDICTED_SHARE: f64 = 0.1;
/// ... and by this number of tokens.
const MISPREDICTED_TOKENS: u64 = 64;

/// Status in traces and logs of a request whose client disconnected before the response.
const CLIENT_GONE: u16 = 499;

/// The journal of one request. Dropping the journal records that the client disconnected.
#[derive(Default)]
pub(crate) struct Journal {
    entries: Option<Box<Entries>>,
    /// `None` unless somebody records.
    pub followed: Option<Box<Followed>>,
    pub timeliness: Timeliness,
    /// `None` unless the request has an SLO, or the router has classes.
    pub class: Option<RequestClass>,
    /// `None` unless the request's pool has a trial.
    pub trial: Option<Participant>,
}

struct Entries {
    span: tracing::Span,
    /// Whether the root span is recorded.
    is_recorded: bool,
    /// Whether to write an access log line.
    logs: bool,
    slow: Arc<Slow>,
    trace: Option<TraceContext>,
    received: Instant,
    arrived_at: SystemTime,
    request_id: HeaderValue,
    method: Method,
    uri: Uri,
    scheme: &'static str,
    host: Option<HeaderValue>,
    endpoint: Option<Endpoint>,
    engine_type: Option<&'static str>,
    model: Option<String>,
    account: Option<Arc<Account>>,
    prompt_tokens: Option<u32>,
    worker: Option<String>,
    predicted: Reuse,
    queue_us: u64,
    waited: Option<(Duration, &'static str)>,
    overflowed: bool,
    is_passed: bool,
    retries: Vec<&'static str>,
    first_token: Option<Duration>,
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
    /// The request's id.
    pub request_id: &'a HeaderValue,
}

/// How a request ended.
#[derive(Clone, Copy, Default)]
pub(crate) struct RequestSummary {
    /// Status of the response.
    pub status: u16,
    /// Code of the router's own error, or how the response broke.
    pub error: Option<&'static str>,
    /// Whether the router or an engine is at fault.
    pub failed: bool,
    /// Prompt length in tokens, as reported by the engine.
    pub input_tokens: Option<u64>,
    /// Output length in tokens, as reported by the engine.
    pub output_tokens: Option<u64>,
    /// Output length in tokens, estimated from the stream; 0 if the stream showed no output.
    pub estimated_tokens: u64,
    /// Cached prompt tokens, as reported by the engine.
    pub cached_tokens: Option<u64>,
    /// Input tokens of a pooling request, as reported by the engine.
    pub pooled_tokens: Option<u32>,
    /// Whether the prediction can be compared with `cached_tokens`.
    pub comparable: bool,
    /// When the prefill engine of a split was done.
    pub prefilled: Option<Instant>,
}

impl Journal {
    /// Starts a journal if the root span is recorded or an access log line is wanted.
    pub(crate) fn new(
        arrival: &Arrival<'_>,
        span: &tracing::Span,
        trace: Option<TraceContext>,
        wanted: Wanted,
        slow: &Arc<Slow>,
        followed: Option<Box<Followed>>,
    ) -> Self {
        if !wanted.span && !wanted.log_line {
            return Self {
                entries: None,
                followed,
                timeliness: Timeliness::default(),
                trial: None,
                class: None,
            };
        }
        let entries = Some(Box::new(Entries {
            span: span.clone(),
            is_recorded: wanted.span,
            logs: wanted.log_line,
            slow: Arc::clone(slow),
            trace,
            received: arrival.received,
            arrived_at: SystemTime::now() - arrival.received.elapsed(),
            request_id: arrival.request_id.clone(),
            method: arrival.method.clone(),
            uri: arrival.uri.clone(),
            scheme: arrival.scheme,
            host: arrival.headers.get(header::HOST).cloned(),
            endpoint: None,
            engine_type: None,
            model: None,
            account: None,
            prompt_tokens: None,
            worker: None,
            predicted: Reuse::default(),
            queue_us: 0,
            waited: None,
            overflowed: false,
            is_passed: false,
            retries: Vec::new(),
            first_token: None,
        }));
        Self {
            entries,
            followed,
            timeliness: Timeliness::default(),
            trial: None,
            class: None,
        }
    }

    /// The endpoint is known.
    pub(crate) fn endpoint(&mut self, endpoint: Endpoint) {
        if let Some(entries) = &mut self.entries {
            entries.endpoint = Some(endpoint);
        }
    }

    /// The request's model is known. Only names that engines serve are written, since others are content.
    pub(crate) fn target(&mut self, model: Option<&str>, account: &Arc<Account>, engine_type: Option<&'static str>) {
        if let Some(entries) = &mut self.entries {
            entries.model = model.map(str::to_owned);
            entries.account = Some(Arc::clone(account));
            entries.engine_type = engine_type;
        }
    }

    /// The prompts were tokenized.
    pub(crate) fn prompt_tokens(&mut self, tokens: u32) {
        if let Some(entries) = &mut self.entries {
            entries.prompt_tokens = Some(tokens);
        }
    }

    /// The request is ready for routing.
    pub(crate) fn prepared(
        &mut self,
        request: &RoutingRequest,
        body: &ScannedBody,
        sender: impl FnOnce() -> Sender,
        has_several_answers: bool,
    ) {
        if let Some(followed) = &mut self.followed {
            followed.arrive(request, body, sender(), has_several_answers);
        }
        if let Some(trial) = &self.trial {
            trial.prepared(request.prompt_tokens, request.sequences(), request.block_keys());
        }
    }

    /// The request is sent to another router.
    pub(crate) fn passed_through(&mut self) {
        self.timeliness.chosen();
        self.trial.iter().for_each(Participant::pass);
        if let Some(entries) = &mut self.entries {
            entries.is_passed = true;
        }
    }

    /// Cairn routes the request instead of the other router. `has_failed`: the other router didn't respond.
    pub(crate) fn taken_back(&mut self, has_failed: bool) {
        self.trial.iter().for_each(|trial| trial.take_back(has_failed));
        self.retry("pass_through");
        if let Some(entries) = &mut self.entries {
            entries.is_passed = false;
        }
    }

    /// A worker was chosen. `name` returns the worker's name.
    pub(crate) fn chosen(&mut self, choice: &Choice, name: impl FnOnce() -> String) {
        self.timeliness.chosen();
        if let Some(entries) = &mut self.entries {
            entries.worker = Some(name());
            entries.predicted = choice.predicted;
            entries.queue_us = choice.terms.queue_us;
            entries.overflowed |= matches!(choice.reason, Reason::Overflow | Reason::LastResort);
        }
    }

    /// A gateway has overridden the choice of worker. `name` returns the name of the worker that was used.
    pub(crate) fn served_by(&mut self, name: impl FnOnce() -> String) {
        if let Some(entries) = &mut self.entries {
            entries.worker = Some(name());
            entries.predicted = Reuse::default();
        }
    }

    /// The request is sent to another engine because of `reason`.
    pub(crate) fn retry(&mut self, reason: &'static str) {
        if let Some(entries) = &mut self.entries {
            entries.retries.push(reason);
        }
    }

    /// The first token of a streamed response came, `after` the request did.
    pub(crate) fn first_token(&mut self, after: Duration) {
        self.timeliness.first_token(after);
        self.trial.iter().for_each(|trial| trial.first_token(after));
        if let Some(followed) = &mut self.followed {
            followed.first_token(after);
        }
        if let Some(entries) = &mut self.entries {
            entries.first_token = Some(after);
        }
    }

    /// The response is complete. `tokens` is the length of the longest choice; `None` if unknown.
    pub(crate) fn served(&self, tokens: Option<u32>) {
        self.timeliness.served(tokens);
        self.trial.iter().for_each(|trial| trial.served(tokens));
    }

    /// Completes the root span and writes the access log line.
    pub(crate) fn end(&mut self, ended: RequestSummary) {
        if let Some(tokens) = ended.pooled_tokens {
            self.prompt_tokens(tokens);
        }
        if let Some(followed) = self.followed.take() {
            followed.end(
                ended.outcome(),
                ended.fate(),
                ended.prefilled,
                ended.cached_tokens,
                ended.pooled_tokens,
            );
        }
        if let Some(trial) = self.trial.take() {
            if matches!(ended.status, 400 | 404 | 413 | 422) {
                trial.rejected(Rejection::Request);
            }
            trial.end(ended.in_trial(), ended.cached_tokens);
        }
        let targeted = self.timeliness.end(ended.status, ended.error);
        let Some(entries) = self.entries.take() else { return };
        let targeted = targeted.as_deref();
        let duration = entries.received.elapsed();
        if entries.is_recorded {
            let notable = entries.notable(duration, ended, targeted.and_then(TargetedRequest::outcome));
            // A span's end time is the time of the last entry.
            let _entered = entries.span.enter();
            propagation::annotate(&entries.span, ended.has_failed(), || {
                let mut attributes = entries.attributes(ended, notable);
                attributes.extend(self.class.iter().flat_map(class_attributes));
                attributes.extend(targeted.into_iter().flat_map(target_attributes));
                attributes
            });
        }
        if entries.logs {
            entries.log(duration, ended, self.class.as_ref(), targeted);
        }
    }

    /// The request has waited in the router's queue.
    pub(crate) fn waited(&mut self, time: Duration, reason: &'static str) {
        if let Some(entries) = &mut self.entries {
            entries.waited = Some((time, reason));
        }
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.end(RequestSummary {
            status: CLIENT_GONE,
            error: Some("client_gone"),
            ..RequestSummary::default()
        });
    }
}

impl RequestSummary {
    pub(super) fn outcome(&self) -> Outcome {
        match (self.status, self.output_tokens) {
            (429 | CLIENT_GONE, _) => Outcome::Unknown,
            (400..500, _) => Outcome::Invalid,
            _ if self.has_failed() => Outcome::Unknown,
            (_, Some(tokens)) => Outcome::Tokens(tokens),
            _ if self.estimated_tokens > 0 => Outcome::Events(self.estimated_tokens),
            _ => Outcome::Unknown,
        }
    }

    pub(super) fn fate(&self) -> Fate {
        match (self.status, self.error) {
            (429, _) => Fate::Refused,
            _ if self.has_failed() => Fate::Failed,
            (_, Some("client_gone")) if self.outcome() == Outcome::Unknown => Fate::Left,
            (..400, _) => Fate::Served,
            _ => Fate::Failed,
        }
    }

    /// Any error is a failure, because one side may reject what the other side serves.
    fn in_trial(&self) -> TrialOutcome {
        match self.error {
            Some("client_gone") => TrialOutcome::Abandoned,
            None if self.status < 300 && !self.failed => TrialOutcome::Done,
            Some(_) | None => TrialOutcome::Failed,
        }
    }

    fn has_failed(&self) -> bool {
        self.failed || self.status >= 500
    }
}

/// The consumers of a journal.
#[derive(Clone, Copy)]
pub(crate) struct Wanted {
    /// The root span is recorded.
    pub span: bool,
    /// The configuration wants access log lines.
    pub log_line: bool,
}

/// Recognizes slow requests by duration and by TTFT.
#[derive(Default)]
pub(crate) struct Slow {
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

impl Entries {
    /// The greatest difference between predicted and reported cached tokens of a right prediction.
    fn tolerated_error(&self) -> u64 {
        let share = MISPREDICTED_SHARE * f64::from(self.prompt_tokens.unwrap_or(0));
        (share.ceil() as u64).max(MISPREDICTED_TOKENS) - 1
    }

    /// Why the trace is exported in any case.
    fn notable(
        &self,
        duration: Duration,
        ended: RequestSummary,
        outcome: Option<TargetOutcome>,
    ) -> Option<&'static str> {
        // Both windows get every request, even a request that is notable for another reason.
        let takes_long = self.slow.duration.add(micros(duration));
        let starts_late = self
            .first_token
            .is_some_and(|time| self.slow.first_token.add(micros(time)));
        let error = match ended.cached_tokens {
            Some(cached) if ended.comparable => Some(cached.abs_diff(u64::from(self.predicted.tokens()))),
            Some(_) | None => None,
        };
        let is_mispredicted = error.is_some_and(|error| error > self.tolerated_error());
        let was_refused = ended.status == 429 || self.retries.contains(&"back_pressure");
        let has_missed_target = outcome.is_some_and(|outcome| outcome != TargetOutcome::InTime);
        let reasons = [
            (ended.has_failed(), "failed"),
            (self.overflowed || was_refused, "overflowed"),
            (!self.retries.is_empty(), "retried"),
            (takes_long || starts_late, "slow"),
            (is_mispredicted, "mispredicted"),
            (has_missed_target, "missed_target"),
        ];
        reasons.into_iter().find_map(|(holds, reason)| holds.then_some(reason))
    }

    /// The root span's attributes: Cairn's own, and the attributes from OpenTelemetry's conventions for HTTP servers
    /// and for generative AI.
    fn attributes(&self, ended: RequestSummary, notable: Option<&'static str>) -> Vec<KeyValue> {
        let text = |key: &'static str, value: Option<&str>| value.map(|value| KeyValue::new(key, value.to_owned()));
        let label = |key: &'static str, value: Option<&'static str>| value.map(|value| KeyValue::new(key, value));
        let number = |key: &'static str, value: Option<u64>| value.map(|value| KeyValue::new(key, integer(value)));
        let account = self.account.as_ref();
        let model = self.model.as_deref();
        let prompt_tokens = self.prompt_tokens.map(u64::from);
        let status = u64::from(ended.status);
        let of_header = || self.host.as_ref()?.to_str().ok()?.parse::<Authority>().ok();
        let server = self.uri.authority().cloned().or_else(of_header);
        let retries = Some(self.retries.join(",")).filter(|reasons| !reasons.is_empty());
        let status_text = ended.has_failed().then(|| ended.status.to_string());
        let error_type = status_text.as_deref().map(|status| ended.error.unwrap_or(status));
        let all = [
            label("endpoint", self.endpoint.map(Endpoint::label)),
            text("pool", account.map(|account| account.pool())),
            text("worker", self.worker.as_deref()),
            // Released as texts.
            text("tokens", prompt_tokens.map(|tokens| tokens.to_string()).as_deref()),
            text("status", Some(&status.to_string())),
            label("code", ended.error),
            text("cairn.request_id", self.request_id.to_str().ok()),
            text(
                "cairn.tenant",
                account.map(|account| account.tenant()).filter(|name| !name.is_empty()),
            ),
            number(
                "cairn.predicted_cached_tokens",
                self.worker.is_some().then_some(self.predicted.tokens().into()),
            ),
            (self.worker.is_some()).then(|| KeyValue::new("cairn.queue_ms", self.queue_us as f64 / 1_000.0)),
            self.waited
                .map(|(time, _)| KeyValue::new("cairn.wait_ms", rounded_ms(time))),
            label("cairn.wait_reason", self.waited.map(|(_, reason)| reason)),
            self.is_passed.then(|| KeyValue::new("cairn.passed_through", true)),
            number("cairn.retries", Some(self.retries.len() as u64)),
            text("cairn.retry_reasons", retries.as_deref()),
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
            label("gen_ai.operation.name", self.endpoint.and_then(operation)),
            label("gen_ai.provider.name", self.engine_type),
            text("gen_ai.request.model", model),
            number("gen_ai.usage.input_tokens", ended.input_tokens),
            number("gen_ai.usage.output_tokens", ended.output_tokens),
            number("gen_ai.usage.cache_read.input_tokens", ended.cached_tokens),
            self.first_token
                .map(|time| KeyValue::new("gen_ai.response.time_to_first_chunk", time.as_secs_f64())),
        ];
        let tiers = cache_tier::attributes(self.predicted, ended.cached_tokens, self.tolerated_error());
        all.into_iter().flatten().chain(tiers).collect()
    }

    /// Writes the access log line. `cairn replay` reads the line's times and token counts.
    fn log(
        &self,
        duration: Duration,
        ended: RequestSummary,
        class: Option<&RequestClass>,
        targeted: Option<&TargetedRequest>,
    ) {
        let [target_ttft_ms, target_tpot_ms] = targeted.map(TargetedRequest::targets_ms).unwrap_or_default();
        let arrived_at = DateTime::<Utc>::from(self.arrived_at).to_rfc3339_opts(SecondsFormat::Micros, true);
        let account = self.account.as_ref();
        let retries = Some(self.retries.join(",")).filter(|reasons| !reasons.is_empty());
        tracing::info!(
            target: ACCESS_LOG,
            arrived_at,
            request_id = self.request_id.to_str().unwrap_or_default(),
            trace_id = self.trace.map(TraceContext::trace_id_hex),
            tenant = account.map(|account| account.tenant()).filter(|name| !name.is_empty()),
            model = self.model.as_deref(),
            pool = account.map(|account| account.pool()),
            worker = self.worker.as_deref(),
            passed_through = self.is_passed.then_some(true),
            endpoint = self.endpoint.map(Endpoint::label),
            status = ended.status,
            code = ended.error,
            prompt_tokens = self.prompt_tokens,
            output_tokens = ended.output_tokens,
            predicted_cached_tokens = self.worker.is_some().then_some(self.predicted.tokens()),
            cached_tokens = ended.cached_tokens,
            first_token_ms = self.first_token.map(rounded_ms),
            duration_ms = rounded_ms(duration),
            retries = self.retries.len(),
            retry_reasons = retries,
            wait_ms = self.waited.map(|(time, _)| rounded_ms(time)),
            wait_reason = self.waited.map(|(_, reason)| reason),
            class = class.map(|class| class.number),
            class_name = class.and_then(|class| class.name.as_deref()),
            target_ttft_ms,
            target_tpot_ms,
            target_outcome = targeted.and_then(TargetedRequest::outcome).map(TargetOutcome::as_str),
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

/// The operation's name in OpenTelemetry's conventions.
fn operation(endpoint: Endpoint) -> Option<&'static str> {
    match endpoint {
        Endpoint::Chat | Endpoint::Responses | Endpoint::Messages => Some("chat"),
        Endpoint::Completions | Endpoint::Generate | Endpoint::Tokens => Some("text_completion"),
        Endpoint::Embeddings => Some("embeddings"),
        Endpoint::Other => None,
    }
}
