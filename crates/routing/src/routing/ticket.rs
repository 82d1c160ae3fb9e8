//! The state and the outcome of a request in flight.

use cairn_index::WorkerId;

use super::token_count::{Shown, TokenCount};
use crate::cache::inferred_stores::StoreTest;
use crate::cache::overlay::OverlayId;
use crate::cache::recency::Forecast;
use crate::cache::reported_misses::ExpectedHit;
use crate::fleet::{OVERDUE_FACTOR, classes::ClassShare, paths::TransferStart};
use crate::health::outcome::{Initiator, Outcome};
use crate::load::adapter_slots::Adapter;
use crate::load::ledger::ReservationId;
use crate::model::loads::ExpectedLoad;
use crate::model::speeds::time_us;
use crate::queue::pool::Dispatch;
use crate::{AttemptResult, Fingerprint, Length, Micros, Plan, Speeds, Times, Turn};

/// A response that isn't streamed takes at most this time on an engine that has closed its port.
const UNSEEN_RESPONSE_MAX: Micros = Micros::from_ms(900_000);

/// A reserved request. A ticket isn't `Clone`, and so is given back to [`crate::Routing::handle_end`] exactly once
/// (INV-13).
#[derive(Debug)]
#[must_use = "the request counts as load until its ticket is given back to `handle_end`"]
pub struct Ticket {
    pub(super) plan: Plan,
    pub(super) prefill: ReservationId,
    pub(super) decode: Option<ReservationId>,
    pub(super) speculative: Option<OverlayId>,
    pub(super) approximate: Option<OverlayId>,
    /// See [`crate::Choice::listed_tokens`].
    pub(super) predicted: u32,
    /// Tokens that a disaggregated request's decode worker gets from the prefill worker.
    pub(super) transfer_tokens: u32,
    pub(super) prefill_done: Option<Micros>,
    /// The decode worker's state at `prefill_done`.
    pub(super) transfer: Option<TransferStart>,
    pub(crate) has_failed_transfer: bool,
    /// Whether the engine's `cached_tokens` can be compared with `predicted`.
    pub(super) comparable: bool,
    /// Whether a difference from `predicted` contradicts the index: the worker is exact, and no events of the prefix
    /// are in transit.
    pub(super) tests_index: bool,
    /// Whether a miss would say nothing about later predictions, for example because requests take most of the worker's KV memory.
    pub(super) may_miss: bool,
    /// `None` unless the request is a later turn whose prefix should be cached.
    pub(super) expected_hit: Option<ExpectedHit>,
    /// When the first token was seen.
    pub(crate) first_token: Option<Micros>,
    pub(super) is_streamed: bool,
    pub(super) max_output: u32,
    /// Whether the request has counted as late for its worker's pace.
    pub(super) is_overdue: bool,
    pub(crate) awaited: Awaited,
    /// `None` if the engine got the whole body at once.
    pub(super) upload: Option<UploadStage>,
    pub(super) adapter: Option<Adapter>,
    /// The engine's count of the tokens of all choices, at the end.
    pub(super) usage: Option<u32>,
    pub(super) progress: TokenCount,
    /// Number of prompts, and the total prompt tokens.
    pub(super) prompts: u32,
    pub(super) prompt_tokens: u32,
    /// The prompt tokens with the sizes of media that the usage has shown; 0 without such a usage.
    pub(super) resized_tokens: u32,
    /// See [`crate::RequestFacts::has_assumed_size`].
    pub(super) has_assumed_size: bool,
    pub(super) turn: Option<Turn>,
    /// What the prefill worker has of an earlier turn, if the index can't match the request's keys.
    pub(super) forecast: Option<Forecast>,
    /// `None` unless the hit will show whether a store that reports nothing has the earlier turn.
    pub(super) store_test: Option<StoreTest>,
    pub(super) dispatch: Option<Dispatch>,
    pub(super) class_share: Option<ClassShare>,
    pub(crate) fingerprint: Fingerprint,
    /// See [`crate::RequestFacts::fetches`].
    pub(crate) fetches: bool,
    pub(crate) sent: Micros,
    /// Whether the chosen engines seemed alive at dispatch.
    pub(crate) found_sound: bool,
    /// Whether the worker stalled during this request, with no output since.
    pub(crate) has_stalled: bool,
    /// The decision's estimates of TTFT, fetch time and TPOT.
    pub(super) ttft: Micros,
    pub(super) fetch_us: u64,
    pub(super) token_us: u32,
    /// The load from shared storage whose time the first token shows.
    pub(super) load: Option<ExpectedLoad>,
}

/// How far a body has come that is passed on while the client sends it. The time of such a request says nothing about its worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum UploadStage {
    /// The worker waits for the client.
    Arriving,
    /// The same, and the request is among the [`crate::Load::slow_uploads`].
    Slow,
    Ended,
}

/// The worker that a request waits for: the prefill worker of a disaggregated request, and then the decode worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Awaited {
    pub(crate) worker: WorkerId,
    pub(crate) since: Micros,
    /// Estimated time from `since` to the first token.
    pub(super) first_token_us: u64,
}

impl Ticket {
    /// The real times of a response that ends `now`.
    pub(super) fn times(&self, now: Micros) -> Times {
        let output_tokens = self.usage.map(|_| self.length(self.progress.shown, self.usage).longest);
        let later = output_tokens.map_or(0, |tokens| tokens.saturating_sub(1));
        Times {
            first_token: self.first_token.map(|first| first.since(self.sent)),
            output_token: self
                .first_token
                .and_then(|first| now.since(first).0.checked_div(later.into()).map(Micros)),
            whole: now.since(self.sent),
            output_tokens,
        }
    }

    /// The length of a response with the output `shown`. `usage` is the engine's count of all choices. Without `usage`,
    /// the length is an estimate.
    #[must_use]
    pub fn length(&self, shown: Shown, usage: Option<u32>) -> Length {
        self.progress.length(shown, usage)
    }

    /// The workers that serve the request.
    #[must_use]
    pub fn plan(&self) -> Plan {
        self.plan
    }

    /// The fingerprint of the request.
    #[must_use]
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// Tokens that the committed view predicted to be cached.
    #[must_use]
    pub fn predicted(&self) -> u32 {
        self.predicted
    }

    pub(crate) fn workers(&self) -> impl Iterator<Item = WorkerId> + use<> {
        let (prefill, decode) = self.plan.workers();
        std::iter::once(prefill).chain(decode)
    }

    /// See [`crate::Claim::is_background`].
    pub(super) fn is_background(&self) -> bool {
        self.dispatch
            .as_ref()
            .is_some_and(|dispatch| dispatch.claim.is_background())
    }

    pub(crate) fn key(&self) -> super::aborts::Key {
        (self.sent, self.prefill)
    }

    pub(crate) fn prefill_worker(&self) -> WorkerId {
        self.plan.workers().0
    }

    /// The outcome of the request, on a worker with these `speeds` and this number of `running` requests.
    pub(super) fn outcome(&self, at: Micros, ending: AttemptResult, speeds: &Speeds, running: u32) -> Outcome {
        let (by, cached) = match ending {
            AttemptResult::Done { cached_tokens } => (Initiator::Engine, cached_tokens),
            AttemptResult::Refused | AttemptResult::Failed(_) => (Initiator::Engine, None),
            AttemptResult::Cancelled => (Initiator::Client, None),
            AttemptResult::Interrupted => (Initiator::Unknown, None),
        };
        // The time of an upload is no engine time.
        let begun = if self.upload.is_some() {
            self.awaited.since
        } else {
            self.sent
        };
        let unseen = (!self.is_streamed).then(|| begun.plus(self.ttft));
        let generating = at.since(self.first_token.or(unseen).unwrap_or(at));
        let by_time = u32::try_from(generating.0 / u64::from(self.token_us.max(1))).unwrap_or(u32::MAX);
        let shown = self.progress.shown;
        let sequences = self.progress.sequences.get();
        let prompt = self.prompt_tokens;
        let mut length = self.length(shown, self.usage);
        // A parser may have held tokens back. The time is less exact than what a stream has shown.
        let most = if self.max_output > 0 { self.max_output } else { u32::MAX };
        let longest = most.min(if shown.events > 0 { by_time / 2 } else { by_time });
        if self.usage.is_none() && ending != AttemptResult::Refused && longest > length.longest {
            let total = longest.saturating_mul(sequences);
            length = Length { longest, total };
        }
        let computed = |cached| {
            let new = prompt.saturating_sub(cached);
            speeds.prefill_us(speeds.work(new, cached)) + time_us(new.into(), speeds.expert_ns_per_token)
        };
        let prefill_us = cached.map_or(
            self.dispatch.as_ref().map_or(0, |dispatch| dispatch.size.prefill_us),
            computed,
        );
        // The round trip and a shared step take no engine time from other requests.
        let prefill_us = prefill_us.saturating_sub(speeds.prefill_start_us.into());
        let each_us = speeds.response_us(prompt / self.prompts, length.total / sequences, running);
        // Without a count, nothing shows that all choices have run. Together the choices can't have taken more than the
        // whole engine.
        let most_us = self.usage.map_or(generating.0.max(each_us), |_| u64::MAX);
        let engine_us = prefill_us.saturating_add(each_us.saturating_mul(sequences.into()).min(most_us));
        Outcome {
            at,
            ending,
            by,
            length,
            engine_us,
        }
    }

    /// When the first output is long overdue. Without a stream, the first output is the whole response.
    pub(crate) fn output_is_due(&self) -> Micros {
        let steps = match (self.is_streamed, self.max_output) {
            (true, _) => 0.0,
            (false, 0) => return self.awaited.since.plus(UNSEEN_RESPONSE_MAX),
            (false, tokens) => f64::from(tokens),
        };
        let time_us = OVERDUE_FACTOR * (self.awaited.first_token_us as f64 + steps * f64::from(self.token_us));
        self.awaited.since.plus(Micros(time_us as u64).min(UNSEEN_RESPONSE_MAX))
    }
}
