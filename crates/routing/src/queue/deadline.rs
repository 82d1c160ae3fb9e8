//! The predicted TTFT that counts against a deadline.
//!
//! That time leaves out [guessed sizes](crate::RequestFacts::guessed_tokens), because a rejected request can't correct them.

use super::entry::Entry;
use super::view::View;
use crate::{Decision, Micros};

/// The least time from a dispatch to the first token on the chosen workers.
pub(super) fn least_ttft(view: View<'_>, entry: &Entry, choice: &Decision) -> Micros {
    let terms = &choice.terms;
    let worker = view.worker(choice.prefill_worker(), entry.claim.class, "");
    let follows_media = worker.is_some_and(|worker| worker.load.own.media_prefills > 0);

    let mut ttft = terms.ttft().since(entry.size.guessed);
    if entry.has_media || follows_media {
        // The wait in the engine depends on the sizes of earlier prompts, and on the memory that this prompt needs.
        ttft = ttft.since(Micros(terms.queue_us));
    }
    if entry.has_media {
        ttft = ttft.since(Micros(terms.transfer_us)).since(Micros(terms.fetch_us));
    }
    ttft
}
