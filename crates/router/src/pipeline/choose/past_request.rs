//! A request as its client saw it, with the decision of each attempt.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use cairn_index::WorkerSpec;
use cairn_telemetry::TraceContext;
use http::HeaderValue;
use parking_lot::Mutex;

use crate::metrics::savings::AccountLabels;
use crate::output::response_id::ResponseId;
use crate::pages::decisions as page;
use crate::pipeline::choose::past_decision::PastDecision;
use crate::pipeline::track::session::SessionHash;

/// The attempts of one request, and its end.
pub(crate) struct PastRequest {
    pub request_id: HeaderValue,
    pub trace: TraceContext,
    pub session: Option<SessionHash>,
    pub response_id: OnceLock<ResponseId>,
    /// Names the tenant, once the model is known.
    pub account: OnceLock<Arc<AccountLabels>>,
    received: Instant,
    attempts: Mutex<Vec<Attempt>>,
    end: OnceLock<End>,
}

struct Attempt {
    /// With the best candidates only.
    decision: Arc<PastDecision>,
    /// Time from the request's arrival to the decision.
    after: Duration,
    /// The chosen worker and the decode worker, whose ids mean nothing once they are removed.
    workers: [Option<Arc<WorkerSpec>>; 2],
    /// Why the attempt needed a further one.
    failure: Option<&'static str>,
}

/// How a request ended. The times count from its arrival.
#[derive(Clone, Copy, Default)]
pub(crate) struct End {
    pub status: u16,
    /// Code of the router's own error, or how the response broke.
    pub code: Option<&'static str>,
    /// Whether the client got status 429 or 5xx, or the response broke off.
    pub has_failed: bool,
    /// Whether the request has missed an SLO.
    pub is_late: bool,
    /// For how long and why the request waited in the queue.
    pub waited: Option<(Duration, &'static str)>,
    pub ttft: Option<Duration>,
    pub duration: Duration,
}

impl PastRequest {
    pub(crate) fn new(request_id: HeaderValue, trace: TraceContext, received: Instant) -> Self {
        Self {
            request_id,
            trace,
            session: None,
            response_id: OnceLock::new(),
            account: OnceLock::new(),
            received,
            attempts: Mutex::default(),
            end: OnceLock::new(),
        }
    }

    pub(super) fn add_attempt(&self, decision: &Arc<PastDecision>, workers: [Option<Arc<WorkerSpec>>; 2]) {
        let attempt = Attempt {
            decision: decision.brief(),
            after: self.received.elapsed(),
            workers,
            failure: None,
        };
        let mut attempts = self.attempts.lock();
        // Nearly all requests have one attempt.
        attempts.reserve_exact(1);
        attempts.push(attempt);
    }

    /// Says why the latest attempt needs a further one.
    pub(super) fn fail_attempt(&self, failure: &'static str) {
        if let Some(attempt) = self.attempts.lock().last_mut() {
            attempt.failure = Some(failure);
        }
    }

    pub(super) fn set_end(&self, end: End) {
        self.end.get_or_init(|| end);
    }

    pub(super) fn was_retried(&self) -> bool {
        self.attempts.lock().len() > 1
    }

    /// The decision of each attempt, the first one first.
    pub(super) fn decisions(&self) -> Vec<Arc<PastDecision>> {
        let attempts = self.attempts.lock();
        attempts.iter().map(|attempt| Arc::clone(&attempt.decision)).collect()
    }

    /// About how much memory the request takes.
    pub(super) fn bytes(&self) -> usize {
        let attempts = self.attempts.lock();
        let of_attempts = attempts.iter().map(|one| size_of::<Attempt>() + one.decision.bytes());
        size_of::<Self>() + self.request_id.len() + of_attempts.sum::<usize>()
    }

    pub(super) fn ids(&self) -> page::Ids {
        let tenant = self.account.get().map(|account| account.tenant.as_str());
        page::Ids {
            request_id: self.request_id.to_str().unwrap_or_default().into(),
            trace_id: self.trace.trace_id_hex(),
            session_hash: self.session.map(|hash| hash.to_string()),
            tenant: tenant.filter(|name| !name.is_empty()).map(Into::into),
        }
    }

    pub(super) fn page(&self) -> page::PastRequest {
        let ms = |time: Duration| time.as_micros() as f64 / 1e3;
        let name = |spec: &Arc<WorkerSpec>| format!("{}#{}", spec.engine_url.trim_end_matches('/'), spec.rank);
        let describe = |attempt: &Attempt| {
            let [worker, decode] = attempt.workers.each_ref().map(|spec| spec.as_ref().map(name));
            page::Attempt {
                after_ms: ms(attempt.after),
                worker,
                decode,
                failure: attempt.failure.map(Into::into),
            }
        };
        let attempts = self.attempts.lock().iter().map(describe).collect();

        let end = self.end.get();
        let waited = end.and_then(|end| end.waited);
        let request = page::Course {
            arrived_ms: crate::runtime::now_ms().saturating_sub(self.received.elapsed().as_millis() as u64),
            status: end.map(|end| end.status),
            code: end.and_then(|end| end.code).map(Into::into),
            wait_ms: waited.map(|(time, _)| ms(time)),
            wait_reason: waited.map(|(_, reason)| reason.into()),
            ttft_ms: end.and_then(|end| end.ttft).map(ms),
            e2e_ms: end.map(|end| ms(end.duration)),
            attempts,
        };
        page::PastRequest {
            ids: self.ids(),
            request,
        }
    }
}
