//! The lifecycle of a reserved request: first token, observations for the model, and release.

use cairn_index::{WorkerId, WorkerOverlap};

use super::Routing;
use super::candidates::Occasion;
use super::ticket::{Awaited, Ticket};
use crate::choice::risk::RequestSlos;
use crate::fleet::paths::TransferStart;
use crate::health::attempts::Spare;
use crate::health::outcome::{Initiator, Outcome};
use crate::load::ledger::{Progressed, ReservationId};
use crate::units::Sequences;
use crate::{AttemptResult, Failure, Micros, Phase, Plan, Reason, RequestFacts, Slot, Turn};

/// Lifetime of a speculative prefix after the request's first token. The blocks exist by then, and the view catches up
/// within a few hundred milliseconds.
pub const CONFIRMATION_TTL: Micros = Micros::from_ms(2_000);

impl Routing {
    /// The best worker that can take a request; `None` if there is none.
    pub(super) fn spare(&mut self, now: Micros, request: &RequestFacts<'_>) -> Option<Spare> {
        let no_overlaps: &[WorkerOverlap] = &[];
        let occasion = Occasion::new(RequestSlos::default());
        let choice = self.consider(now, request, no_overlaps, occasion).ok()?;
        Some(match choice.reason {
            Reason::LastResort => Spare::LastResort,
            _ => Spare::Eligible,
        })
    }

    /// Call when the prefill worker of a disaggregated request has responded; the KV can now be transferred.
    pub(super) fn prefill_done(&mut self, now: Micros, ticket: &mut Ticket) {
        if ticket.decode.is_none() || ticket.prefill_done.is_some() {
            return;
        }
        self.catch_up(now);
        ticket.prefill_done = Some(now);
        self.on_prefill(now, ticket);
        self.release(now, ticket, ticket.prefill, true);
        self.on_worker_success(now, ticket.prefill_worker());
        self.await_confirmation(now, ticket);
        self.await_decode(now, ticket);
    }

    /// Frees what a request holds on one of its workers. `is_complete`: the worker has completed its part.
    fn release(&mut self, now: Micros, ticket: &Ticket, id: ReservationId, is_complete: bool) {
        if let Some(state) = self.ledger.slot_of(id).and_then(|slot| self.fleet.get_mut(slot)) {
            if let Some(adapter) = ticket.adapter {
                state.adapter_slots.on_ended(adapter, id);
            }
            if is_complete {
                state.completed.add(now, ticket.progress.sequences.get().into());
            }
        }
        self.ledger.release(now, id);
    }

    /// Switches a disaggregated request from waiting for the prefill worker to waiting for the decode worker.
    fn await_decode(&mut self, now: Micros, ticket: &mut Ticket) {
        let Plan::Split { prefill, decode } = ticket.plan else {
            return;
        };
        self.fleet.stop_awaiting(now, prefill, true);
        if let Some(state) = self.fleet.by_id_mut(prefill) {
            state.circuit_breaker.on_complete();
        }
        ticket.awaited.worker = decode;
        if let Some(state) = self.fleet.by_id_mut(decode) {
            let first_token_us = state.speeds.transfer_us(ticket.transfer_tokens);
            state.progress.on_sent(now, first_token_us);
            ticket.awaited = Awaited {
                worker: decode,
                since: now,
                first_token_us,
            };
        }
        ticket.transfer = self.fleet.slot(decode).map(|slot| TransferStart {
            reading: self.ledger.reading(now, slot),
            had_room: self.ledger.has_room(now, slot),
        });
        self.assume_transfer(now, ticket);
    }

    /// Without a stream, a disaggregated request counts as decoding once its prefill is done and the decode worker has room. vLLM
    /// reports each transfer as a waiting request, so a worker often seems full for a moment.
    pub(super) fn assume_transfer(&mut self, now: Micros, ticket: &Ticket) {
        if let Some(id) = ticket.decode
            && !ticket.is_streamed
            && ticket.transfer.is_some()
            && self
                .ledger
                .slot_of(id)
                .is_some_and(|slot| self.ledger.has_room(now, slot))
        {
            self.ledger.transfer_done(now, id);
        }
    }

    /// Call at the first token of a stream.
    pub(super) fn first_token(&mut self, now: Micros, ticket: &mut Ticket) {
        if ticket.first_token.is_some() {
            return;
        }
        self.catch_up(now);
        ticket.first_token = Some(now);
        match (ticket.decode, ticket.plan) {
            (Some(decode), Plan::Split { decode: to, .. }) => {
                // A sidecar hides the end of the prefill, and thus the start of the transfer.
                let start = if !ticket.fetches && !self.was_paused(ticket) {
                    ticket.transfer
                } else {
                    None
                };
                self.prefill_done(now, ticket);
                self.ledger.transfer_done(now, decode);
                self.transfer_worked(now, ticket, start);
                self.on_worker_success(now, to);
                self.on_adapter_output(to, ticket);
            }
            (_, Plan::Whole { .. } | Plan::Split { .. }) => {
                self.on_prefill(now, ticket);
                self.on_worker_success(now, ticket.prefill_worker());
                self.await_confirmation(now, ticket);
            }
        }
        let is_telling = !ticket.fetches && !self.was_paused(ticket);
        if let Some(model) = self.fleet.model_of(ticket.awaited.worker)
            && is_telling
        {
            model
                .first_token_errors
                .observe(ticket.ttft.0 as f64, now.since(ticket.sent).0 as f64);
        }
    }

    /// Call when the first token must exist but wasn't observed. The request then no longer counts as a waiting
    /// prefill. A request that one worker serves without a stream needs no such call.
    pub(super) fn assume_first_token(&mut self, now: Micros, ticket: &mut Ticket) {
        self.catch_up(now);
        if self.ledger.is_waiting(ticket.prefill) {
            self.ledger.assume_first_token(now, ticket.prefill);
            self.await_confirmation(now, ticket);
        }
        if let Some(decode) = ticket.decode {
            self.ledger.transfer_done(now, decode);
        }
    }

    fn on_worker_success(&mut self, now: Micros, worker: WorkerId) {
        self.on_progress(now, worker);
        if let Some(state) = self.fleet.by_id_mut(worker) {
            state.circuit_breaker.on_success();
        }
    }

    /// A worker has computed something for a request, so the request's adapter has a slot there.
    fn on_adapter_output(&mut self, worker: WorkerId, ticket: &Ticket) {
        if let Some((adapter, state)) = ticket
            .adapter
            .and_then(|adapter| Some((adapter, self.fleet.by_id_mut(worker)?)))
        {
            state.adapter_slots.on_output(adapter);
        }
    }

    fn on_prefill(&mut self, now: Micros, ticket: &Ticket) {
        self.on_adapter_output(ticket.prefill_worker(), ticket);
        if ticket.prompts > 1 && ticket.decode.is_none() {
            // The other prompts may still wait, so only the time of the whole response can be explained.
            return self.ledger.assume_first_token(now, ticket.prefill);
        }
        let slot = self.fleet.slot(ticket.prefill_worker());
        if let Some((prefills, slot)) = self.ledger.first_token(now, ticket.prefill).zip(slot)
            && !self.was_paused(ticket)
        {
            // One time can't teach both the load and the prefill.
            if let Some(load) = ticket.load
                && self
                    .fleet
                    .observe_load(now, slot, &prefills, load, ticket.sent, &self.ledger)
            {
                return;
            }
            self.fleet
                .observe_prefills(now, slot, &prefills, ticket.fetch_us, &self.ledger);
        }
    }

    /// Whether a request's time includes a pause, and so says nothing about speeds.
    pub(super) fn was_paused(&self, ticket: &Ticket) -> bool {
        let state = self.fleet.by_id(ticket.awaited.worker);
        state.is_some_and(|state| state.progress.has_paused_since(ticket.sent))
    }

    /// The work that explains a request's time on the awaited worker; `None` if the time says nothing about the worker.
    pub(super) fn progressed(&self, now: Micros, ticket: &Ticket) -> Option<Progressed> {
        let id = match ticket.decode {
            Some(_) if ticket.prefill_done.is_none() && !self.ledger.is_waiting(ticket.prefill) => return None,
            Some(decode) if ticket.prefill_done.is_some() => decode,
            Some(_) | None => ticket.prefill,
        };
        // Without a stream, the wait for a transfer can't be told from the decode steps.
        let has_transfer = ticket.decode.is_some() && !ticket.is_streamed;
        let progressed = self.ledger.progressed(now, id)?;
        if has_transfer {
            return None;
        }
        (progressed.ahead_work.is_none() || !progressed.demand.is_opaque).then_some(progressed)
    }

    /// Updates the model. Any response that was counted has a length, but only a complete response shows the worker's
    /// speed.
    fn learn(&mut self, ticket: &mut Ticket, outcome: &Outcome) {
        if ticket.upload.is_some() {
            return;
        }
        let now = outcome.at;
        let output = outcome.length.longest;
        let worker = ticket.awaited.worker;
        let (Some(slot), Some(model)) = (self.fleet.slot(worker), self.fleet.model_of(worker)) else {
            return;
        };
        let usual = model.lengths.usual().map_or(0, |tokens| tokens as u32);
        let is_done = matches!(outcome.ending, AttemptResult::Done { .. });
        let is_left = outcome.by != Initiator::Engine;
        let progress = ticket.progress;
        let total = outcome.length.total;
        if (is_done || is_left) && (ticket.usage.is_some() || progress.shown.events > 0) {
            for lengths in model.lengths_with(ticket.is_background()) {
                lengths.on_ended(total / progress.sequences.get(), output, ticket.max_output);
            }
            // Sizing counts requests, so all choices of a request count as a single long response.
            if !ticket.is_background() {
                self.sizer(now).count_response(worker, total);
            }
        }
        if is_left {
            // The client may have given up because the worker is slow.
            let limit = Some(ticket.max_output).filter(|limit| *limit > 0);
            self.observe_overdue(
                now,
                ticket,
                limit.unwrap_or(usual.max(ticket.length(progress.shown, None).longest)),
            );
        }
        if !is_done || !ticket.usage.is_some_and(|usage| progress.knows_longest(usage)) || self.was_paused(ticket) {
            return;
        }
        if let Some(state) = self.fleet.get_mut(slot) {
            state.pace.response_time = now.since(ticket.awaited.since);
        }
        if let Some(model) = self.fleet.model_of(worker) {
            let decode_us = f64::from(output.saturating_sub(1)) * f64::from(ticket.token_us);
            let (predicted_us, since) = match ticket.first_token {
                Some(first) => (decode_us, first),
                None => (ticket.ttft.0 as f64 + decode_us, ticket.sent),
            };
            if predicted_us > 0.0 && !ticket.fetches {
                model
                    .output_token_errors
                    .observe(predicted_us, now.since(since).0 as f64);
            }
        }
        // Some of several sequences may have waited for a slot.
        let has_run = |progressed: &Progressed| progress.sequences == Sequences::ONE || !progressed.span.was_held_up;
        if let Some(progressed) = self.progressed(now, ticket).filter(has_run) {
            self.fleet
                .observe_response(now, slot, &progressed, output, &self.ledger);
        } else if !ticket.fetches {
            self.fleet.observe_nothing(slot);
        }
    }

    fn await_confirmation(&mut self, now: Micros, ticket: &Ticket) {
        if let Some(speculative) = ticket.speculative {
            self.caches
                .speculative
                .set_ready(speculative, now.plus(CONFIRMATION_TTL));
        }
    }

    /// Call when the KV transfer of a disaggregated request has worked. `start` is `None` if the transfer's time says
    /// nothing about the path.
    fn transfer_worked(&mut self, now: Micros, ticket: &Ticket, start: Option<TransferStart>) {
        let (Plan::Split { prefill, decode }, false) = (ticket.plan, ticket.has_failed_transfer) else {
            return;
        };
        if let Some(start) = start {
            let tokens = (ticket.transfer_tokens, ticket.prompt_tokens);
            (self.fleet).observe_transfer(now, (prefill, decode), start, tokens, &self.ledger);
        } else if let Some(paths) = self.fleet.paths_mut((prefill, decode)) {
            paths.on_success(ticket.prefill_done.unwrap_or(ticket.sent), (prefill, decode), 0);
        }
    }

    /// Call before [`Routing::finish`] if the KV transfer between the two workers of a disaggregated request failed.
    pub(super) fn transfer_failed(&mut self, now: Micros, ticket: &mut Ticket) {
        if let (Plan::Split { prefill, decode }, false) = (ticket.plan, ticket.fetches)
            && !std::mem::replace(&mut ticket.has_failed_transfer, true)
        {
            (self.fleet).observe_failed_transfer(now, (prefill, decode), ticket.prompt_tokens);
        }
    }

    /// Releases a request. `blamed` is the worker that the ending comes from. With `None`, that is the worker that sends the
    /// response, or either worker of a split whose prefill wasn't seen to end.
    pub(super) fn finish(&mut self, now: Micros, mut ticket: Ticket, ending: AttemptResult, blamed: Option<WorkerId>) {
        let (prefill_worker, decode_worker) = ticket.plan.workers();
        self.catch_up(now);
        self.upload_ended(now, &mut ticket);
        let slot = self.ledger.slot_of(ticket.prefill);
        let was_waiting = self.ledger.is_waiting(ticket.prefill);
        let awaited = ticket.awaited.worker;
        let speeds = self.speeds(awaited).unwrap_or(crate::DEFAULT_SPEEDS);
        let load = self.load(now, awaited);
        // Requests that wait for a slot share no step.
        let running = load.in_flight().min(load.limit.unwrap_or(u32::MAX));
        let outcome = ticket.outcome(now, ending, &speeds, running);
        self.learn(&mut ticket, &outcome);
        self.remove_from_class(&ticket, &outcome);
        if let Some(dispatch) = &ticket.dispatch {
            self.queues.of(&dispatch.pool).settle(now, dispatch, outcome.engine_us);
        }
        let was_answered = outcome.by == Initiator::Engine && ending != AttemptResult::Failed(Failure::Stalled);
        self.fleet.stop_awaiting(now, awaited, was_answered);
        let is_computed = match ending {
            AttemptResult::Done { .. } => true,
            AttemptResult::Cancelled | AttemptResult::Interrupted => !was_waiting,
            AttemptResult::Refused | AttemptResult::Failed(_) => ticket.first_token.is_some(),
        };
        if let Some(turn) = ticket.turn {
            let ended = Turn {
                tokens: ticket.resized_tokens,
                copied_to: turn.copied_to,
                is_uncomputed: !is_computed && ticket.prefill_done.is_none(),
                lost_tokens: self.lost_in_engine(&turn, &ticket, ending),
                ..Turn::later(turn.mark, turn.worker, Phase::Ended)
            };
            self.report_turn(now, ended);
        }
        let is_complete = matches!(ending, AttemptResult::Done { .. });
        if ticket.has_assumed_size {
            let lacks_usage = is_complete.then_some(ticket.resized_tokens == 0);
            self.media_sizes.on_probe_ended(lacks_usage);
        }
        if was_waiting && is_complete {
            self.assume_first_token(now, &mut ticket);
        }
        if ticket.prefill_done.is_none() {
            self.release(now, &ticket, ticket.prefill, is_complete);
        }
        if let Some(decode) = ticket.decode {
            self.release(now, &ticket, decode, is_complete);
        }
        if !is_computed && ticket.prefill_done.is_none() {
            ticket.speculative.inspect(|id| self.caches.speculative.withdraw(*id));
            ticket.approximate.inspect(|id| self.caches.approximate.withdraw(*id));
        }
        if ticket.first_token.is_none() && matches!(ending, AttemptResult::Done { .. }) {
            self.transfer_worked(now, &ticket, None);
        } else if ticket.first_token.is_none()
            && ending == AttemptResult::Failed(Failure::Errored)
            && blamed != Some(prefill_worker)
        {
            self.transfer_failed(now, &mut ticket);
        }
        self.health.judge(&mut self.fleet, &ticket, &outcome, blamed);
        if let AttemptResult::Done { cached_tokens } = ending {
            self.on_progress(now, decode_worker.unwrap_or(prefill_worker));
            self.on_adapter_output(decode_worker.unwrap_or(prefill_worker), &ticket);
            self.compare_prediction(slot, prefill_worker, &ticket, cached_tokens);
        }
    }

    fn compare_prediction(&mut self, slot: Option<Slot>, worker: WorkerId, ticket: &Ticket, cached: Option<u32>) {
        // If the worker was removed, the slot may belong to another worker.
        let is_same_worker = slot.is_none() || slot == self.fleet.slot(worker);
        let is_comparable = ticket.comparable && is_same_worker;
        if let Some((test, cached)) = ticket.store_test.zip(cached) {
            self.observe_store(test, cached);
        }
        let Some((cached, state)) = cached.zip(self.fleet.by_id_mut(worker)) else {
            return;
        };
        if let Some(forecast) = ticket.forecast {
            if let Some(recency) = &mut state.recency {
                recency.observe(forecast, cached);
            }
            if forecast.is_certain {
                let expected = forecast.kept_tokens.min(ticket.prompt_tokens);
                state.conversation_error.observe(expected, cached);
            }
        }
        let is_excused = ticket.may_miss && cached < ticket.predicted;
        if ticket.tests_index && is_same_worker && !is_excused {
            // Such a store can only lengthen a hit, so a shorter one still shows a fault.
            let listed = if state.facts.unindexed_store.is_some() {
                cached.min(ticket.predicted)
            } else {
                cached
            };
            state.contradictions.observe(ticket.predicted, listed);
        }
        if is_comparable && is_excused {
            state.prediction_error.count(ticket.predicted, cached);
        } else if is_comparable {
            state.prediction_error.observe(ticket.predicted, cached);
        }
    }
}
