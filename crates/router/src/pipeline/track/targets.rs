//! A request's class, SLOs and outcome, as shown in the trace, the access log line and the console.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use cairn_telemetry::TraceContext;
use http::HeaderValue;
use parking_lot::Mutex;

use crate::config::{QueueConfig, TenantConfig};
use crate::metrics::targets::Outcome;
use crate::pages::decisions as page;

/// Maximum number of unsent requests kept: as many as decisions.
const UNSENT_MAX: usize = 1_024;

/// The priority class that a request has got.
#[derive(Clone)]
pub(crate) struct RequestClass {
    pub number: i32,
    /// Only configured names are kept, since others are content.
    pub name: Option<Arc<str>>,
}

impl RequestClass {
    /// The value of the metrics' label. Only the configuration gives a request a number other than 0.
    pub(super) fn label(&self, queue: &QueueConfig) -> Cow<'_, str> {
        match (self.name.as_deref(), self.number) {
            (Some(name), _) => name.into(),
            (None, 0) if queue.classes.is_empty() => "".into(),
            (None, 0) => "default".into(),
            (None, number) => number.to_string().into(),
        }
    }
}

/// Whether a class is meant to wait: it ranks below the default class, or its TTFT SLO is turned off.
pub(crate) fn is_batch_class(queue: &QueueConfig, number: i32, name: Option<&str>) -> bool {
    let own_targets = name.and_then(|name| queue.class_targets.get(name));
    number < 0 || own_targets.is_some_and(|targets| targets.target_ttft_ms == Some(0))
}

/// A request with at least one SLO.
pub(crate) struct TargetedRequest {
    pub request_id: HeaderValue,
    pub trace: TraceContext,
    pub pool: String,
    pub tenant: Option<Arc<TenantConfig>>,
    pub class: RequestClass,
    /// The TTFT SLO and the TPOT SLO.
    pub targets: [Option<Duration>; 2],
    /// Set when the request ends; to `None` if the request can't be judged.
    pub outcome: OnceLock<Option<Outcome>>,
}

impl TargetedRequest {
    pub(crate) fn targets_ms(&self) -> [Option<u64>; 2] {
        self.targets.map(|time| u64::try_from(time?.as_millis()).ok())
    }

    pub(crate) fn outcome(&self) -> Option<Outcome> {
        self.outcome.get().copied().flatten()
    }

    /// The field `targets` of a decision.
    pub(crate) fn page(&self) -> page::Targets {
        let [ttft_ms, tpot_ms] = self.targets_ms();
        let outcome = self.outcome.get();
        page::Targets {
            ttft_ms,
            tpot_ms,
            class: self.class.number,
            class_name: self.class.name.as_deref().map(Into::into),
            ended: outcome.is_some(),
            outcome: outcome.copied().flatten().map(|outcome| outcome.as_str().into()),
        }
    }
}

/// The latest requests with SLOs that ended before getting a worker. No decision shows such requests.
#[derive(Default)]
pub(crate) struct UnsentRequests(Mutex<VecDeque<Unsent>>);

struct Unsent {
    request: Arc<TargetedRequest>,
    /// Time of the request's end in ms since the Unix epoch.
    at_ms: u64,
    status: u16,
    code: Option<&'static str>,
}

impl UnsentRequests {
    /// Adds a request that has just ended, and drops the oldest request above the limit.
    pub(crate) fn push(&self, request: Arc<TargetedRequest>, status: u16, code: Option<&'static str>) {
        let at_ms = crate::runtime::now_ms();
        let mut latest = self.0.lock();
        if latest.len() == UNSENT_MAX {
            latest.pop_front();
        }
        latest.push_back(Unsent {
            request,
            at_ms,
            status,
            code,
        });
    }

    /// Up to `limit` requests that match, newest first.
    pub(crate) fn find(&self, matches: impl Fn(&TargetedRequest) -> bool, limit: usize) -> Vec<page::Unsent> {
        let latest = self.0.lock();
        let found = latest.iter().rev().filter(|unsent| matches(&unsent.request));
        found.take(limit).map(Unsent::page).collect()
    }
}

impl Unsent {
    fn page(&self) -> page::Unsent {
        page::Unsent {
            request_id: self.request.request_id.to_str().unwrap_or_default().into(),
            trace_id: self.request.trace.trace_id_hex(),
            at_ms: self.at_ms,
            pool: self.request.pool.clone(),
            tenant: self.request.tenant.as_ref().map(|tenant| tenant.name.clone()),
            status: self.status,
            code: self.code.map(Into::into),
            targets: self.request.page(),
        }
    }
}
