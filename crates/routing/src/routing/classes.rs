//! Keeps the load of each priority class, the headroom and the lent workers up to date.

use super::{Decision, Routing, Ticket};
use crate::fleet::classes::ClassDispatch;
use crate::health::outcome::Outcome;
use crate::load::growth::GrowingRequest;
use crate::{AttemptResult, Claim, Micros, RequestFacts};

impl Routing {
    /// Updates a pool's headroom, background and lent workers, if that is due.
    pub(super) fn update_classes(&mut self, now: Micros, pool: &str) {
        if self.fleet.are_classes_due(now, pool) {
            self.queues.update_classes(now, pool, &mut self.fleet);
            self.lend(now, pool);
        }
    }

    /// Call before the decision about a background request. A job's first request finds the pool divided.
    pub(super) fn on_background(&mut self, now: Micros, pool: &str, claim: &Claim, prompt_tokens: u32) {
        self.update_classes(now, pool);
        if self.fleet.expect_background(now, pool, claim, prompt_tokens) {
            self.lend(now, pool);
        }
    }

    fn lend(&mut self, now: Micros, pool: &str) {
        let has_background = self.fleet.background(pool).is_present;
        let need = has_background.then(|| self.sizer(now).need(pool)).flatten();
        self.fleet.divide(pool, need, has_background);
    }

    /// Adds a request that has left the queue to its class's load.
    pub(super) fn add_to_class(&mut self, ticket: &mut Ticket, choice: &Decision, request: &RequestFacts<'_>) {
        let Some(dispatch) = &ticket.dispatch else { return };
        let own_tokens = ticket.turn.map_or(choice.terms.new_tokens, |turn| turn.own_tokens);
        let own_tokens = own_tokens.max(choice.terms.new_tokens).min(request.prompt_tokens);
        let added = ClassDispatch {
            claim: &dispatch.claim,
            worker: choice.answering_worker(),
            token_us: ticket.token_us,
            work: choice.terms.new_work,
            request: GrowingRequest {
                id: ticket.prefill,
                sent: ticket.sent,
                own_tokens,
                shared_tokens: request.prompt_tokens - own_tokens,
                sequences: request.sequences().get(),
                limit: request.max_output,
                ignores_eos: request.ignores_eos,
            },
        };
        ticket.class_share = self.fleet.add_to_class(&dispatch.pool, &added);
    }

    pub(super) fn remove_from_class(&mut self, ticket: &Ticket, outcome: &Outcome) {
        let Some((dispatch, share)) = ticket.dispatch.as_ref().zip(ticket.class_share.as_ref()) else {
            return;
        };
        let is_complete = matches!(outcome.ending, AttemptResult::Done { .. });
        let output = is_complete.then_some(outcome.length.total / ticket.progress.sequences.get());
        self.fleet.remove_from_class(outcome.at, &dispatch.pool, share, output);
    }
}
