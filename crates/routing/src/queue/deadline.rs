//! The predicted TTFT that counts against a deadline.
//!
//! That time leaves out [guessed sizes](crate::RequestFacts::guessed_tokens), because a rejected request can't correct them.
//! Nor can it correct a worker's speeds, so a few requests [test them](SpeedProbes).

use super::entry::Entry;
use super::view::View;
use crate::{Decision, Micros};

/// This many requests are rejected before each probe. So a single request is rejected in all three attempts of an SDK.
const REJECTIONS_PER_PROBE: u32 = 4;
/// A probe's predicted TTFT is at most this multiple of its deadline. A new router can overestimate a prefill fourfold.
const MISS_FACTOR_MAX: u64 = 10;
/// If the prediction is right, probes take one part in this many of one worker's time.
const TIME_PARTS: u64 = 5;

/// Chooses requests that go to an idle worker although their prefill is predicted to miss the deadline. Otherwise, speeds that
/// are too low could reject long prompts for good.
#[derive(Debug, Default)]
pub(super) struct SpeedProbes {
    rejections: u32,
    not_before: Micros,
}

impl SpeedProbes {
    /// Whether a request that could start now is a probe. Its predicted `ttft` misses the deadline.
    pub(super) fn admit(&mut self, view: View<'_>, entry: &Entry, choice: &Decision, ttft: Micros) -> bool {
        let is_near = |deadline: Micros| ttft > deadline && ttft.0 / MISS_FACTOR_MAX <= deadline.0;
        let worker = view.worker(choice.prefill_worker(), entry.claim.class, "");
        // A worker with recent prefills has clients that a probe would make late, and the router learns from those.
        let is_idle = worker.is_some_and(|worker| worker.load.in_flight() == 0 && worker.load.own_idle >= ttft);
        if !view.learns_speeds() || !is_idle || !entry.claim.deadline.is_some_and(is_near) {
            return false;
        }
        if self.rejections < REJECTIONS_PER_PROBE || view.now < self.not_before {
            self.rejections = self.rejections.saturating_add(1);
            return false;
        }

        self.rejections = 0;
        self.not_before = view.now.plus(Micros(ttft.0.saturating_mul(TIME_PARTS)));
        true
    }
}

/// The least time from a dispatch to the first token on the chosen workers.
pub(super) fn least_ttft(view: View<'_>, entry: &Entry, choice: &Decision) -> Micros {
    let terms = &choice.terms;
    let worker = view.worker(choice.prefill_worker(), entry.claim.class, "");
    let follows_media = worker.is_some_and(|worker| worker.load.own.media_prefills > 0);

    // An inferred store changes where a request goes, but not whether it is rejected.
    let ttft = choice.uninferred_first_token().unwrap_or_else(|| terms.ttft());
    let mut ttft = ttft.since(entry.size.guessed);
    if entry.has_media || follows_media {
        // The wait in the engine depends on the sizes of earlier prompts, and on the memory that this prompt needs.
        ttft = ttft.since(Micros(terms.queue_us));
    }
    if entry.has_media {
        ttft = ttft.since(Micros(terms.transfer_us)).since(Micros(terms.fetch_us));
    }
    ttft
}
