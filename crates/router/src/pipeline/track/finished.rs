//! The record of a finished request. Metrics, console, access log and root span all derive from this record.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_misses::{Cause, Causes};
use cairn_routing::{Reuse, Speeds};
use http::StatusCode;

use crate::api::Endpoint;
use crate::metrics::savings::Account;
use crate::metrics::targets::Outcome as TargetOutcome;
use crate::pipeline::choose::past_request::PastRequest;
use crate::pipeline::track::targets::{RequestClass, TargetedRequest};
use crate::record::{Fate, Outcome};
use crate::trial::Outcome as TrialOutcome;

/// Status in traces and logs of a request whose client disconnected before the response.
pub(super) const CLIENT_GONE: u16 = 499;

/// A prediction is wrong if it differs from the engine's number of cached tokens by this share of the prompt ...
const MISPREDICTED_SHARE: f64 = 0.1;
/// ... and by this number of tokens.
const MISPREDICTED_TOKENS: u64 = 64;

/// A request from its arrival to its end, with all waits and attempts.
pub(crate) struct FinishedRequest<'a> {
    pub progress: &'a Progress,
    pub ended: RequestSummary,
    /// The time from the arrival to the end.
    pub duration: Duration,
    /// `None` unless the request has an SLO, or the router has classes.
    pub class: Option<&'a RequestClass>,
    /// The SLOs and their outcome; `None` without SLOs.
    pub targeted: Option<&'a TargetedRequest>,
    /// The outcome, if it counts for SLO attainment.
    pub attainment: Option<TargetOutcome>,
    /// Why the engine computed prompt tokens; `None` unless the response is complete.
    pub computed: Option<Causes>,
}

/// What becomes known while a request is served.
pub(crate) struct Progress {
    /// The request's ids, and the decision of each attempt.
    pub past: Arc<PastRequest>,
    /// The arrival time.
    pub received: Instant,
    pub endpoint: Option<Endpoint>,
    /// The pool and the tenant; `None` until the model is known.
    pub account: Option<Arc<Account>>,
    /// The tenant, also of a request that is rejected before it has an account.
    pub sender: Option<Arc<crate::config::TenantConfig>>,
    /// The prompts' length by the router's count.
    pub prompt_tokens: Option<u32>,
    /// The cache hit that the last decision expected.
    pub predicted: Reuse,
    /// The part of that hit which is inferred to be in a store.
    pub inferred_tokens: u32,
    /// The worker that the last attempt was asked to fetch blocks from.
    pub peer: Option<Arc<str>>,
    /// The wait at the engine that the last decision expected.
    pub queue_us: u64,
    /// The wait in the router's queue, and its reason.
    pub waited: Option<(Duration, &'static str)>,
    pub overflowed: bool,
    /// Whether another router serves the request.
    pub is_passed: bool,
    /// The attempts before the last one.
    pub retries: Vec<Retry>,
    /// `None` unless a stream has shown its first token.
    pub ttft: Option<Duration>,
}

/// An attempt that another one has replaced.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retry {
    pub reason: &'static str,
    /// The time from the request's arrival until the next attempt began.
    pub after: Duration,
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
    /// The status in the head of a response that is an error or has broken off.
    pub unserved: Option<StatusCode>,
    /// `None` unless an engine has completed the response.
    pub completion: Option<Completion>,
    /// Whether a stream had output, but didn't show when the first token came.
    pub hides_first_token: bool,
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
    /// Whether the engine computes the whole prompt, whatever it has cached.
    pub skips_cache: bool,
    /// Whether the prediction can be compared with `cached_tokens`.
    pub comparable: bool,
    /// Whether the hit may include blocks of a store that the index doesn't list.
    pub has_unindexed_store: bool,
    /// Whether `cached_tokens` is a decode engine's account of the prefill engine's hit.
    pub is_hit_relayed: bool,
    /// When the prefill engine of a split was done.
    pub prefilled: Option<Instant>,
    /// The learned speeds of the worker that computed the prompt; `None` if unknown.
    pub speeds: Option<Speeds>,
}

/// The output of a complete response.
#[derive(Clone, Copy)]
pub(crate) struct Completion {
    /// The length of the longest choice in tokens; `None` if unknown.
    pub longest: Option<u32>,
    /// Whether that length is exact enough for a TPOT.
    pub shows_tpot: bool,
}

impl Progress {
    pub(super) fn new(past: Arc<PastRequest>, received: Instant) -> Self {
        Self {
            past,
            received,
            endpoint: None,
            account: None,
            sender: None,
            prompt_tokens: None,
            predicted: Reuse::default(),
            inferred_tokens: 0,
            peer: None,
            queue_us: 0,
            waited: None,
            overflowed: false,
            is_passed: false,
            retries: Vec::new(),
            ttft: None,
        }
    }

    pub(crate) fn pool(&self) -> Option<&str> {
        self.account.as_deref().map(Account::pool)
    }

    /// `None` without tenants.
    pub(crate) fn tenant(&self) -> Option<&str> {
        let name = self.account.as_deref().map(Account::tenant);
        name.filter(|name| !name.is_empty())
            .or(self.sender.as_ref().map(|tenant| tenant.name.as_str()))
    }
}

impl FinishedRequest<'_> {
    /// Whether the client got status 429 or 5xx, or the response broke off.
    pub(crate) fn has_failed(&self) -> bool {
        self.ended.is_fault() || self.ended.status == 429
    }

    pub(crate) fn target_outcome(&self) -> Option<TargetOutcome> {
        self.targeted?.outcome()
    }

    /// The cause of the most computed tokens other than new text, and their number.
    pub(crate) fn largest_miss(&self) -> Option<(Cause, u32)> {
        self.computed?.largest_miss()
    }

    /// Whether the request has missed an SLO.
    pub(crate) fn is_late(&self) -> bool {
        self.target_outcome()
            .is_some_and(|outcome| outcome != TargetOutcome::InTime)
    }

    /// Whether the request is late, and an idle worker would have taken longer than the TTFT SLO to compute its prompt.
    pub(super) fn has_too_long_prefill(&self) -> bool {
        let slo = self.targeted.and_then(|targeted| targeted.targets[0]);
        let (Some(slo), Some(speeds), true) = (slo, self.ended.speeds, self.is_late()) else {
            return false;
        };
        let prompt = self.progress.prompt_tokens.unwrap_or(0);
        let cached = (self.ended.reported_hit()).unwrap_or_else(|| self.progress.predicted.tokens().into());
        let cached = u32::try_from(cached).unwrap_or(prompt).min(prompt);
        let work = speeds.work(prompt - cached, cached);
        Duration::from_nanos(work.saturating_mul(speeds.prefill_ns_per_token.into())) > slo
    }

    /// The mean time for each token after the first; `None` unless a stream is complete.
    pub(crate) fn tpot(&self) -> Option<Duration> {
        let completion = self.ended.completion.filter(|completion| completion.shows_tpot)?;
        let later_tokens = completion.longest?.saturating_sub(1);
        self.duration
            .saturating_sub(self.progress.ttft?)
            .checked_div(later_tokens)
    }

    /// The prompt tokens that an engine has worked on, by its own count if it has reported one.
    pub(crate) fn input_tokens(&self) -> u64 {
        if self.ended.completion.is_none() && self.progress.ttft.is_none() && self.output_tokens() == 0 {
            return 0;
        }
        let counted = self.progress.prompt_tokens.unwrap_or(0);
        match self.ended.pooled_tokens {
            Some(tokens) => tokens.into(),
            None => self.ended.input_tokens.unwrap_or(counted.into()),
        }
    }

    /// The tokens that engines have generated. A stream that ends early may have had only the usage of its start.
    pub(crate) fn output_tokens(&self) -> u64 {
        match (self.ended.output_tokens, self.ended.completion) {
            (Some(reported), Some(_)) => reported,
            (reported, _) => reported.unwrap_or(0).max(self.ended.estimated_tokens),
        }
    }

    /// The greatest difference between predicted and reported cached tokens of a right prediction.
    pub(crate) fn tolerated_error(&self) -> u64 {
        let share = MISPREDICTED_SHARE * f64::from(self.progress.prompt_tokens.unwrap_or(0));
        (share.ceil() as u64).max(MISPREDICTED_TOKENS) - 1
    }

    /// The difference between predicted and reported cached tokens; `None` if the two can't be compared. What a
    /// store outside of the index adds to a hit is no error.
    pub(crate) fn prediction_error(&self) -> Option<u64> {
        if !self.ended.comparable {
            return None;
        }
        let predicted = u64::from(self.progress.predicted.tokens());
        let cached = self.ended.cached_tokens?;
        Some(if self.ended.has_unindexed_store {
            predicted.saturating_sub(cached)
        } else {
            predicted.abs_diff(cached)
        })
    }
}

impl RequestSummary {
    /// The prompt tokens that the engine has reused, if it says so.
    pub(super) fn reported_hit(&self) -> Option<u64> {
        if self.skips_cache { Some(0) } else { self.cached_tokens }
    }

    pub(super) fn outcome(&self) -> Outcome {
        match (self.status, self.output_tokens) {
            (429 | CLIENT_GONE, _) => Outcome::Unknown,
            (400..500, _) => Outcome::Invalid,
            _ if self.is_fault() => Outcome::Unknown,
            (_, Some(tokens)) => Outcome::Tokens(tokens),
            _ if self.estimated_tokens > 0 => Outcome::Events(self.estimated_tokens),
            _ => Outcome::Unknown,
        }
    }

    pub(super) fn fate(&self) -> Fate {
        match (self.status, self.error) {
            (429, _) => Fate::Refused,
            _ if self.is_fault() => Fate::Failed,
            (_, Some("client_gone")) if self.outcome() == Outcome::Unknown => Fate::Left,
            (..400, _) => Fate::Served,
            _ => Fate::Failed,
        }
    }

    /// Any error is a failure, because one side may reject what the other side serves.
    pub(super) fn in_trial(&self) -> TrialOutcome {
        match self.error {
            Some("client_gone") => TrialOutcome::Abandoned,
            None if self.status < 300 && !self.failed => TrialOutcome::Done,
            Some(_) | None => TrialOutcome::Failed,
        }
    }

    /// Whether the request is an error of the server, as OpenTelemetry counts them.
    pub(super) fn is_fault(&self) -> bool {
        self.failed || self.status >= 500
    }
}
