//! Tracks a request from arrival to the end of the response: trace, access log, metrics, and what routing learns.

pub(crate) mod cache_feedback;
mod cache_tier;
pub(crate) mod consumers;
pub(crate) mod decode_span;
mod description;
pub(crate) mod diagnosis;
pub(crate) mod finished;
pub(crate) mod journal;
pub(crate) mod recordings;
pub(crate) mod response;
pub(crate) mod session;
pub(crate) mod slow_requests;
pub(crate) mod targets;
pub(crate) mod timeliness;
pub(crate) mod watch;

use std::sync::Arc;

use cairn_routing::Choice;
use cairn_telemetry::{TraceContext, propagation};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use crate::api::Endpoint;
use crate::config::Config;
use crate::error::ApiError;
use crate::fleet::load_sync::LoadSync;
use crate::fleet::pool::Worker;
use crate::fleet::view::View;
use crate::live::Live;
use crate::metrics::{Metrics, PoolLabel, Reason, RequestLabels, status_class};
use crate::pipeline::aborts::Rollout;
use crate::pipeline::admit::Admitted;
use crate::pipeline::choose::past_request::PastRequest;
use crate::pipeline::prepare::{RequestHead, hints};
use crate::pipeline::track::consumers::Consumers;
use crate::pipeline::track::description::{Arrival, Description, Wanted};
use crate::pipeline::track::finished::{Progress, RequestSummary};
use crate::pipeline::track::journal::Journal;
use crate::pipeline::track::targets::TargetedRequest;
use crate::runtime::timers::CoarseTimers;

/// The stage that tracks requests.
pub(crate) struct Tracker {
    pub config: Arc<Config>,
    pub live: Arc<Live>,
    pub metrics: Metrics,
    pub consumers: Arc<Consumers>,
    pub recordings: Arc<recordings::Recordings>,
    pub timers: Arc<CoarseTimers>,
    pub view: Arc<View>,
    pub load_sync: Arc<LoadSync>,
}

/// The state of a request that all stages share.
pub(crate) struct Exchange {
    /// The request's id.
    pub request_id: HeaderValue,
    /// The request's trace context.
    pub trace: TraceContext,
    /// Whether the client or the router records the trace. Engines would otherwise take the context for a decision of the
    /// client not to record the request.
    pub is_recorded: bool,
    /// Whether an operator requested debug headers.
    pub debug: bool,
    /// The request's journal, which later moves to the response.
    pub journal: Journal,
    /// The request's attempts, for operators.
    pub past: Arc<PastRequest>,
    /// The request's SLOs and outcome, for the recorded decisions; `None` without SLOs.
    pub targets: Option<Arc<TargetedRequest>>,
    /// Counts the request as in flight. The guard later moves to the response.
    pub admitted: Option<Admitted>,
    /// Whether the router requests token ids, so that another engine can continue the stream.
    pub wants_ids: bool,
    /// Whether the engines are other routers, which check the client's key.
    pub engines_check_keys: bool,
    /// `None` unless the router is a trainer's.
    pub rollout: Option<Arc<Rollout>>,
}

impl Exchange {
    /// The same for attempts after the response has begun, which has the journal and counts the request.
    pub(crate) fn for_continuation(&self) -> Self {
        Self {
            request_id: self.request_id.clone(),
            journal: Journal::default(),
            past: Arc::clone(&self.past),
            admitted: None,
            targets: self.targets.clone(),
            rollout: None,
            ..*self
        }
    }
}

impl Tracker {
    /// Begins to track a request. Also returns the root span.
    pub(crate) fn begin(&self, head: &RequestHead, request_id: HeaderValue, debug: bool) -> (Exchange, tracing::Span) {
        let caller = propagation::extract(&head.headers);
        let span = tracing::info_span!("router.request", otel.kind = "server");
        if let Some(caller) = caller {
            propagation::set_parent(&span, caller);
        }
        let own = propagation::recorded(&span);
        let known_trace = own.map(|(context, _)| context.below(caller)).or(caller);
        let wanted = Wanted {
            span: own.is_some_and(|(_, is_recorded)| is_recorded),
            log_line: self.config.access_log,
        };
        let arrival = Arrival {
            received: head.received,
            method: &head.method,
            uri: &head.uri,
            scheme: self.config.security.tls_cert_file.as_ref().map_or("http", |_| "https"),
            headers: &head.headers,
        };
        let trace = known_trace.unwrap_or_else(|| TraceContext::generate(false));
        let mut past = PastRequest::new(request_id.clone(), trace, head.received);
        past.session = hints::session(&self.config, &head.headers).map(session::SessionHash::of);
        let past = Arc::new(past);
        let exchange = Exchange {
            journal: Journal::new(
                Progress::new(Arc::clone(&past), head.received),
                &self.consumers,
                Description::new(&arrival, &span, known_trace, wanted),
                self.recordings.follow(head.received),
            ),
            request_id,
            trace,
            past,
            is_recorded: known_trace.is_some(),
            debug,
            admitted: None,
            targets: None,
            wants_ids: false,
            engines_check_keys: self.config.engines_check_keys,
            rollout: None,
        };
        (exchange, span)
    }

    /// Ends a request with an error from the router.
    pub(crate) fn reject(&self, exchange: &mut Exchange, endpoint: Option<Endpoint>, error: &ApiError) {
        exchange.journal.end(RequestSummary {
            status: error.status.as_u16(),
            error: Some(error.code),
            unserved: Some(error.status),
            ..RequestSummary::default()
        });
        if let Some(pool) = error.pool.as_deref() {
            self.metrics.no_engine.get_or_create(&PoolLabel::of(pool)).inc();
        }
        let reason = error.code;
        self.metrics.rejected.get_or_create(&Reason { reason }).inc();
        self.count_response(endpoint.map_or("invocations", Endpoint::label), error.status);
    }

    pub(crate) fn count_response(&self, endpoint: &'static str, status: StatusCode) {
        self.metrics.answered.inc();
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            self.metrics.failed.inc();
        }
        let status = status_class(status);
        self.metrics.requests.inc(&RequestLabels { endpoint, status });
    }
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
