//! The load of a request, and its sums for a worker.

use super::{GroupLoad, Stage};
use crate::units::{Prefills, PromptTokens, Sequences, Work};
use crate::{Micros, Speeds};

/// The load that a request puts on a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct RequestLoad {
    /// Prompt tokens that the worker computes.
    pub new_tokens: u32,
    /// Prefill work of the new tokens (see [`crate::Speeds::work`]).
    pub new_work: Work,
    /// Attention pairs of the new tokens with earlier tokens.
    pub new_pairs: u64,
    /// Tokens that the request adds to the KV cache while the response is generated. Requests with a common prefix
    /// share blocks.
    pub memory_tokens: u32,
    /// Further memory that the prompt probably takes. See [`Load::unreported_tokens`].
    pub guessed_tokens: u32,
    /// Context tokens that each decode step reads.
    pub context_tokens: u32,
    /// Work that the worker has already done on earlier waiting prefills.
    pub done_work: Work,
    /// Whether the prefill waits for something that the model doesn't know, such as an image or an adapter, or has an unknown size.
    pub is_opaque: bool,
    /// Whether the prompt has images or other media.
    pub has_media: bool,
    /// The sequences that the engine generates for the request.
    pub(crate) sequences: Sequences,
}

/// Sums over reservations.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, derive_more::AddAssign, derive_more::SubAssign)]
pub struct Reserved {
    /// Number of requests. Each choice of each prompt counts as one.
    pub requests: u32,
    /// Requests that wait for a first token.
    pub waiting: u32,
    /// Among `waiting`: each request's sequences beyond the first, which share the request's prefill.
    pub extra_sequences: u32,
    /// Requests that wait for KV blocks from a prefill worker; not counted in `waiting`.
    pub transferring: u32,
    /// Prompt tokens of waiting requests that the worker computes.
    pub prefill_tokens: PromptTokens,
    /// Prefill work of waiting requests. For other routers, only the work that is left.
    pub prefill_work: Work,
    /// Waiting requests with media, whose work is a guess. Other routers don't report these.
    pub media_prefills: u32,
    /// KV memory of running requests, and of those that wait for KV blocks.
    pub decode_tokens: u64,
    /// Tokens that each step reads for the running requests.
    pub context_tokens: u64,
    /// Tokens that each step will read for the other requests, once they run.
    pub coming_tokens: u64,
}

impl Reserved {
    /// The prefills that wait. An engine computes all prompts of a request together, and each prompt once for all its choices.
    pub(crate) fn prefills(&self) -> Prefills {
        Prefills(
            self.waiting
                .saturating_sub(self.extra_sequences)
                .max(self.waiting.min(1)),
        )
    }

    /// Takes a request out of the sums of its stage.
    pub(super) fn leave(&mut self, stage: Stage, demand: &RequestLoad) {
        match stage {
            Stage::Prefill => {
                self.waiting -= demand.count();
                self.extra_sequences -= demand.count() - 1;
                self.prefill_tokens -= demand.new_tokens.into();
                self.prefill_work -= demand.new_work;
                self.media_prefills -= u32::from(demand.has_media);
                self.coming_tokens -= u64::from(demand.context_tokens);
            }
            Stage::Transfer => {
                self.transferring -= demand.count();
                self.decode_tokens -= u64::from(demand.memory_tokens);
                self.coming_tokens -= u64::from(demand.context_tokens);
            }
            Stage::Decode => {
                self.decode_tokens -= u64::from(demand.memory_tokens);
                self.context_tokens -= u64::from(demand.context_tokens);
            }
        }
    }

    pub(super) fn running(&self) -> u32 {
        self.requests.saturating_sub(self.waiting + self.transferring)
    }
}

/// The load of one worker, separated by source.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Load {
    /// Reservations of this router.
    pub own: Reserved,
    /// Reservations of all other routers.
    pub others: Reserved,
    /// The part of the other routers' prefill tokens that is computed already.
    pub others_done: PromptTokens,
    /// Running requests in the engine's report that belong to no reservation.
    pub unexplained_running: u32,
    /// Waiting requests in the engine's report that belong to no reservation.
    pub unexplained_waiting: u32,
    /// KV cache usage reported by the engine, in 1/1024 of capacity.
    pub kv_usage: u32,
    /// Age of the engine's report; `None` without a current report.
    pub report_age: Option<Micros>,
    /// Time since this router's oldest waiting prefill reached the head of the worker's queue.
    pub head_age: Micros,
    /// Work of that prefill.
    pub head_work: Work,
    /// Time since the worker last finished a prefill of this router.
    pub own_idle: Micros,
    /// The engine's current limit on running requests, from the slots and the report, plus the `slow_uploads`. `None` if no limit is known.
    pub limit: Option<u32>,
    /// This router's requests that wait for their clients to send the rest of the body. They take no slot. But they count as running,
    /// so that uploads are spread over the workers, and a drain waits for them.
    pub slow_uploads: u32,
    /// The guessed tokens of this router's requests that have begun to run too recently for `kv_usage`.
    pub unreported_tokens: u64,
    /// The load of the worker's DP group, as of the last change or decision.
    pub group: GroupLoad,
}

impl Load {
    /// The load of the requests that the engine can work on.
    pub(crate) fn without_slow_uploads(mut self) -> Self {
        let uploads = std::mem::take(&mut self.slow_uploads);
        self.own.requests = self.own.requests.saturating_sub(uploads);
        self.limit = self.limit.map(|limit| limit - uploads);
        self
    }

    /// KV memory of the running requests, by the engine's report or by the reservations.
    pub(crate) fn running_tokens(&self, capacity_tokens: u64) -> u64 {
        let reported = capacity_tokens * u64::from(self.kv_usage) / 1024;
        (reported + self.unreported_tokens).max(self.own.decode_tokens + self.others.decode_tokens)
    }

    /// Whether the running requests hold all `slots`, or leave too little memory for a prompt of `tokens`. Unknown limits are 0.
    pub(crate) fn is_full(&self, slots: u32, capacity_tokens: u64, tokens: u32) -> bool {
        let running = self.running().saturating_sub(self.slow_uploads);
        let used = capacity_tokens * u64::from(self.kv_usage) / 1024;
        // A request that waits in the engine goes first, and counts as one of the mean size.
        let ahead = u64::from(self.limit == Some(self.running())) * used / u64::from(running.max(1));
        (1..=running).contains(&slots)
            || (running > 0 && used > 0 && used + ahead + u64::from(tokens) > capacity_tokens)
    }

    /// Estimated time that the worker has already spent on the prefill at the head of its queue, at most the whole prefill.
    pub(crate) fn head_done_us(&self, speeds: &Speeds) -> u64 {
        self.head_age.0.min(speeds.prefill_us(self.head_work.0))
    }

    /// [`Load::head_done_us`] as prefill work.
    pub(crate) fn head_done_work(&self, speeds: &Speeds) -> Work {
        let done_ns = self.head_done_us(speeds).saturating_mul(1_000);
        Work(done_ns / u64::from(speeds.prefill_ns_per_token.max(1))).min(self.head_work)
    }

    /// The prefill work of all routers' waiting requests.
    pub(crate) fn prefill_work(&self) -> Work {
        self.own.prefill_work + self.others.prefill_work
    }

    /// The prompt tokens of all routers' waiting requests, also those that are computed already.
    #[must_use]
    pub fn prefill_tokens(&self) -> PromptTokens {
        self.own.prefill_tokens + self.others.prefill_tokens
    }

    /// The prefill work that is left.
    pub(crate) fn backlog_work(&self, speeds: &Speeds) -> Work {
        self.prefill_work().less(self.head_done_work(speeds))
    }

    /// The part of this router's prefill tokens that is computed already.
    #[must_use]
    pub fn own_done(&self, speeds: &Speeds) -> PromptTokens {
        let own = &self.own;
        PromptTokens(own.prefill_tokens.0.saturating_mul(self.head_done_work(speeds).0) / own.prefill_work.0.max(1))
    }

    /// The part of [`Load::prefill_tokens`] that is computed already.
    #[must_use]
    pub fn done_tokens(&self, speeds: &Speeds) -> PromptTokens {
        self.own_done(speeds) + self.others_done
    }

    /// Requests on the worker, from all sources.
    #[must_use]
    pub fn in_flight(&self) -> u32 {
        self.own.requests + self.others.requests + self.unexplained_running + self.unexplained_waiting
    }

    /// Requests on the worker that wait for their first token.
    #[must_use]
    pub fn waiting(&self) -> u32 {
        self.own.waiting + self.others.waiting + self.unexplained_waiting
    }

    /// The waiting prefills of all routers.
    pub(crate) fn prefills(&self) -> Prefills {
        self.own.prefills().plus(self.others.prefills())
    }

    /// Requests that are decoding.
    #[must_use]
    pub fn running(&self) -> u32 {
        (self.own.running() + self.others.running() + self.unexplained_running).min(self.limit.unwrap_or(u32::MAX))
    }
}
