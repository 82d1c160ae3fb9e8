//! The lifecycle of a routed request: reserve after the decision, observe the first token, release exactly once.

use cairn_index::{WorkerId, WorkerOverlap};

use super::progress::Progress;
use super::ticket::{Awaited, Ticket};
use super::{Decision, Routing};
use crate::choice::{cost::sum, risk::Aim};
use crate::fleet::paths::TransferStart;
use crate::health::attempts::Spare;
use crate::health::outcome::{EndedBy, Outcome};
use crate::load::adapter_slots::Adapter;
use crate::load::ledger::{Demand, Progressed};
use crate::load::utilization::RECENT_PREFILL;
use crate::model::speeds::pairs;
use crate::queue::{ahead::Ahead, view::View};
use crate::{Ending, Failure, KeySource, Micros, Phase, Plan, Reason, RequestFacts, Slot, Turn, ViewState};

/// Lifetime of a speculative prefix after its request's first token. The blocks exist by then, and the view shows them
/// within a few hundred milliseconds.
pub const CONFIRMATION_TTL: Micros = Micros::from_ms(2_000);

/// A healthy index shows the blocks of a prompt this long after its first token.
const EVENT_DELAY_MAX: Micros = Micros::from_ms(400);

/// Minimum lifetime of a speculative prefix during its prefill.
const SPECULATIVE_TTL_MIN: Micros = Micros::from_ms(2_000);

/// Maximum lifetime of a speculative prefix during its prefill. A prefill that takes longer has probably been lost.
const SPECULATIVE_TTL_MAX: Micros = Micros::from_ms(60_000);

/// Lifetime of a prefix in the approximate cache of a worker without KV events.
const APPROXIMATE_TTL: Micros = Micros::from_ms(600_000);

impl Routing {
    /// Reserves load for a decision. Returns `None` if there are too many reservations or the worker was
    /// removed.
    pub(super) fn reserve(&mut self, now: Micros, choice: &Decision, request: &RequestFacts<'_>) -> Option<Ticket> {
        let slot = self.fleet.slot(choice.prefill_worker())?;
        let (terms, inputs) = (&choice.terms, &choice.candidate(choice.prefill_worker())?.inputs);
        // The choices of a prompt share its blocks, but each reads them.
        let sequences = request.sequences();
        let output = (choice.rated.output_tokens / 2).saturating_mul(sequences);
        let choices = sequences.div_ceil(request.prompts.max(1));
        let context_tokens = request.prompt_tokens.saturating_mul(choices).saturating_add(output);
        let split = match choice.plan {
            Plan::Whole { .. } => None,
            Plan::Split { decode, .. } => Some(self.fleet.slot(decode)?),
        };
        let (adapter, adapter_slots) = (Adapter::named(request.adapter), &self.fleet.get(slot)?.adapter_slots);
        // The engine computes later prompts first while the adapter has no slot.
        let is_stalled = adapter.is_some_and(|adapter| adapter_slots.lacks_slot(adapter));
        let (new_tokens, new_work) = if is_stalled {
            (0, 0)
        } else {
            (terms.new_tokens, terms.new_work)
        };
        let demand = Demand {
            new_tokens,
            new_work,
            new_pairs: pairs(new_tokens, request.prompt_tokens.saturating_sub(new_tokens)),
            memory_tokens: split.map_or(terms.new_tokens.saturating_add(output), |_| 0),
            context_tokens: split.map_or(context_tokens, |_| 0),
            done_work: self.ledger.load(now, slot).head_done_work(&inputs.speeds),
            is_opaque: request.fetches || adapter_slots.may_delay(request.adapter),
            sequences,
        };
        self.note_sending(now, slot, choice, new_work);
        let prefill = self.ledger.reserve(now, slot, demand)?;
        let decode = split.and_then(|to| self.ledger.reserve_transfer(now, to, context_tokens, sequences));
        if split.is_some() && decode.is_none() {
            self.ledger.release(now, prefill);
            return None;
        }
        if let (Plan::Split { prefill, decode }, true) = (choice.plan, choice.rated.is_probe)
            && let Some(paths) = self.fleet.paths_mut((prefill, decode))
        {
            paths.on_probe(now, (prefill, decode), transfer_tokens(choice, request));
        }
        let aim = choice.rated.aim;
        let borrowed = || self.fleet.borrowed_goal(request.pool, aim.class, request.max_output);
        if let Some(goal) = aim.goal.or_else(borrowed) {
            self.ledger.follow(decode.unwrap_or(prefill), goal);
        }
        if let Some(model) = self.fleet.model_of(choice.prefill_worker()) {
            model.lengths.on_sent(choice.rated.output_tokens);
        }
        let lengths = self
            .fleet
            .model_of(choice.answering_worker())
            .map(|model| model.lengths);
        let mut found_sound = true;
        for to in [Some(slot), split].into_iter().flatten() {
            if let Some(state) = self.fleet.get_mut(to) {
                found_sound &= !state.facts.fails_checks && !state.suspicion.is_dead;
                state.circuit_breaker.on_sent(now);
                state.pace.on_sent(now);
                if let Some(adapter) = adapter {
                    state.adapter_slots.on_sent(adapter);
                }
            }
        }
        if let Some(state) = self.fleet.get_mut(slot) {
            state.recent_work.add(now, terms.new_work);
            state.recent_prefills.add(now, RECENT_PREFILL);
            state
                .progress
                .on_sent(now, terms.fetch_us.saturating_add(terms.prefill_us));
        }
        for rank in self.ledger.ranks(&slot).iter().filter(|rank| **rank != slot) {
            if let Some(state) = self.fleet.get_mut(*rank) {
                state.progress.expect_step(now, terms.prefill_us);
            }
        }
        let state = self.fleet.get(slot)?;
        let worker_is_approximate = state.facts.is_approximate();
        let worker_is_exact = state.facts.sync_state.reason().is_none();
        let awaited = Awaited {
            worker: choice.prefill_worker(),
            since: now,
            first_token_us: terms.ttft().0.saturating_sub(terms.transfer_us),
        };
        let text = request.key_source == KeySource::Text;
        let block = request.block_tokens.max(1);
        let twice_ttft = choice.terms.ttft().0.saturating_mul(2);
        let expires = now.plus(Micros(twice_ttft.clamp(SPECULATIVE_TTL_MIN.0, SPECULATIVE_TTL_MAX.0)));
        let cached_blocks = choice.predicted.gpu.max(choice.speculative_tokens) / block;
        let (caches, keys) = (&mut self.caches, request.keys);
        let speculative = (!text).then(|| caches.speculative.insert(slot, keys, cached_blocks, expires));
        let is_unseen = text || worker_is_approximate || caches.view != ViewState::Current;
        let approximate = is_unseen.then(|| caches.approximate.insert(slot, keys, 0, now.plus(APPROXIMATE_TTL)));
        let (speculative, approximate) = (speculative.flatten(), approximate.flatten());
        let predicted = choice.predicted.tokens();
        // Without events, a prediction knows of no eviction, and includes the prompts in flight. SGLang shares nothing within a batch.
        let is_guess = is_unseen && (choice.is_crowded || (inputs.waiting > 0 && choice.speculative_tokens > 0));
        if !request.streamed && split.is_none() {
            let takes = Micros(sum([terms.fetch_us, terms.prefill_us]));
            let due = now.plus(Micros(inputs.prefills_ahead_us())).plus(takes);
            self.ledger.hide(prefill, due, takes, speculative);
        }
        let is_exact = request.key_source == KeySource::Exact;
        let previous = choice
            .rated
            .conversation
            .filter(|previous| !is_exact && previous.worker == choice.prefill_worker());
        let turn = self.start_turn(now, choice, request);
        self.sizer(now).count_sent(choice, request.prompt_tokens, turn.as_ref());
        if self.queues.has_lasting_look(now) {
            for to in [Some(slot), split].into_iter().flatten() {
                self.fleet.sum_up_worker(now, to, &mut self.ledger);
            }
            let ranks = self
                .ledger
                .ranks(&slot)
                .iter()
                .chain(split.iter().flat_map(|to| self.ledger.ranks(to)));
            for state in ranks.filter_map(|rank| self.fleet.get(*rank)) {
                self.queues
                    .on_sent(View::new(now, &self.fleet, &self.ledger), state.facts.worker);
            }
        }
        Some(Ticket {
            prompt_tokens: request.prompt_tokens,
            turn,
            remembered: previous.map(|previous| previous.tokens.min(request.prompt_tokens)),
            pass: choice.pass.clone(),
            prompts: request.prompts.max(1),
            progress: Progress::new(request, lengths.unwrap_or_default().bytes_per_token()),
            plan: choice.plan,
            prefill,
            decode,
            speculative,
            approximate,
            predicted,
            transfer_tokens: transfer_tokens(choice, request),
            prefill_done: None,
            transfer: None,
            has_failed_transfer: false,
            comparable: is_exact && choice.speculative_tokens <= predicted,
            tests_index: is_exact && worker_is_exact && !is_unseen && !self.awaits_events(now, slot, choice, request),
            may_miss: is_guess || {
                let used = inputs.capacity_tokens * u64::from(inputs.kv_usage) / 1024;
                inputs.capacity_tokens > 0 && used + inputs.queued_tokens > inputs.capacity_tokens / 2
            },
            first_token: None,
            is_streamed: request.streamed,
            max_output: request.max_output,
            is_overdue: false,
            awaited,
            adapter,
            usage: None,
            fingerprint: request.fingerprint,
            fetches: request.fetches,
            sent: now,
            found_sound,
            has_stalled: false,
            ttft: terms.ttft(),
            fetch_us: terms.fetch_us,
            token_us: terms.token_us,
        })
    }

    /// The best worker that can take a request; `None` if there is none.
    pub(super) fn spare(&mut self, now: Micros, request: &RequestFacts<'_>) -> Option<Spare> {
        let no_overlaps: &[WorkerOverlap] = &[];
        let choice = self
            .consider(now, request, no_overlaps, Ahead::NONE, Aim::default())
            .ok()?;
        Some(match choice.reason {
            Reason::LastResort => Spare::LastResort,
            _ => Spare::Eligible,
        })
    }

    /// Call when the prefill worker of a split request has responded; its KV can now be transferred.
    pub(super) fn prefill_done(&mut self, now: Micros, ticket: &mut Ticket) {
        if ticket.decode.is_none() || ticket.prefill_done.is_some() {
            return;
        }
        self.catch_up(now);
        ticket.prefill_done = Some(now);
        self.on_prefill(now, ticket);
        self.ledger.release(now, ticket.prefill);
        self.on_worker_success(now, ticket.prefill_worker());
        self.await_confirmation(now, ticket);
        self.await_decode(now, ticket);
    }

    /// Turns from the prefill worker of a split request to its decode worker.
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
        let has_room = ticket.transfer.is_some_and(|start| start.had_room);
        if let Some(id) = ticket.decode.filter(|_| !ticket.is_streamed && has_room) {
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
                // A sidecar hides the end of the prefill, and with it the start of the transfer.
                let start = ticket.transfer.filter(|_| !ticket.fetches && !self.was_paused(ticket));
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
        if let Some(model) = self.fleet.model_of(ticket.awaited.worker).filter(|_| is_telling) {
            model
                .first_token_errors
                .observe(ticket.ttft.0 as f64, now.since(ticket.sent).0 as f64);
        }
    }

    /// Call when the first token must exist although it wasn't seen. The request then no longer counts as a waiting prefill. A
    /// request that one worker serves without a stream needs no such call.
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

    /// A worker has computed something for a request, so its adapter has a slot there.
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
            self.fleet
                .observe_prefills(now, slot, &prefills, ticket.fetch_us, &self.ledger);
        }
    }

    /// Whether a request's time includes a pause, and so says nothing about speeds.
    pub(super) fn was_paused(&self, ticket: &Ticket) -> bool {
        let state = self.fleet.by_id(ticket.awaited.worker);
        state.is_some_and(|state| state.progress.has_paused_since(ticket.sent))
    }

    /// What explains the time of a request on the worker that it waits for; `None` if that says nothing about the worker.
    pub(super) fn progressed(&self, now: Micros, ticket: &Ticket) -> Option<Progressed> {
        let id = match ticket.decode {
            Some(_) if ticket.prefill_done.is_none() && !self.ledger.is_waiting(ticket.prefill) => return None,
            Some(decode) if ticket.prefill_done.is_some() => decode,
            Some(_) | None => ticket.prefill,
        };
        // Without a stream, the wait for a transfer can't be told from the steps after it.
        let has_transfer = ticket.decode.is_some() && !ticket.is_streamed;
        let progressed = self.ledger.progressed(now, id).filter(|_| !has_transfer)?;
        (progressed.ahead_work.is_none() || !progressed.demand.is_opaque).then_some(progressed)
    }

    /// Teaches the model. Any response that was counted has a length, but only a complete one shows the worker's speed.
    fn learn(&mut self, ticket: &mut Ticket, outcome: &Outcome) {
        let (now, output, worker) = (outcome.at, outcome.length.longest, ticket.awaited.worker);
        let (Some(slot), Some(model)) = (self.fleet.slot(worker), self.fleet.model_of(worker)) else {
            return;
        };
        let usual = model.lengths.usual().map_or(0, |tokens| tokens as u32);
        let is_done = matches!(outcome.ending, Ending::Done { .. });
        let is_left = outcome.by != EndedBy::Engine;
        let (progress, total) = (ticket.progress, outcome.length.total);
        if (is_done || is_left) && (ticket.usage.is_some() || progress.shown.events > 0) {
            model.lengths.on_ended(total / progress.sequences, ticket.max_output);
            model.survival.add(output);
            let usage = ticket.usage.filter(|_| ticket.first_token.is_some());
            if let Some(bytes) = usage.and_then(|usage| progress.bytes_per_token(usage)) {
                model.lengths.on_text(bytes);
            }
            // Sizing counts requests, so the choices of one take a slot as long as one long answer would.
            self.sizer(now).count_response(worker, total);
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
        let has_run = |progressed: &Progressed| progress.sequences == 1 || !progressed.span.was_held_up;
        if let Some(progressed) = self.progressed(now, ticket).filter(has_run) {
            self.fleet
                .observe_response(now, slot, &progressed, output, &self.ledger);
        } else if !ticket.fetches {
            self.fleet.observe_nothing(slot);
        }
    }

    /// Whether the worker may have more of a prompt than predicted, because events about it are still on their way.
    fn awaits_events(&self, now: Micros, slot: Slot, choice: &Decision, request: &RequestFacts<'_>) -> bool {
        let blocks = (choice.speculative_tokens / request.block_tokens.max(1)) as usize;
        let expires = now.plus(CONFIRMATION_TTL.since(EVENT_DELAY_MAX));
        let is_overdue = |key: &_| self.caches.speculative.is_ready_until(slot, *key, expires);
        choice.speculative_tokens > choice.predicted.tokens()
            && !request.keys.get(blocks.wrapping_sub(1)).is_some_and(is_overdue)
    }

    fn await_confirmation(&mut self, now: Micros, ticket: &Ticket) {
        if let Some(speculative) = ticket.speculative {
            self.caches
                .speculative
                .set_ready(speculative, now.plus(CONFIRMATION_TTL));
        }
    }

    /// Call when the KV transfer of a split request has worked. `start` is `None` if its time says nothing about the path.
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

    /// Call before [`Routing::finish`] if the KV transfer between the two workers of a split request failed.
    pub(super) fn transfer_failed(&mut self, now: Micros, ticket: &mut Ticket) {
        if let (Plan::Split { prefill, decode }, false) = (ticket.plan, ticket.fetches)
            && !std::mem::replace(&mut ticket.has_failed_transfer, true)
        {
            (self.fleet).observe_failed_transfer(now, (prefill, decode), ticket.prompt_tokens);
        }
    }

    /// Releases a request. `blamed` is the worker that the ending comes from. With `None`, that is the worker that sends the
    /// response, or either worker of a split whose prefill wasn't seen to end.
    pub(super) fn finish(&mut self, now: Micros, mut ticket: Ticket, ending: Ending, blamed: Option<WorkerId>) {
        let (prefill_worker, decode_worker) = ticket.plan.workers();
        self.catch_up(now);
        let slot = self.ledger.slot_of(ticket.prefill);
        let was_waiting = self.ledger.is_waiting(ticket.prefill);
        let awaited = ticket.awaited.worker;
        let speeds = self.speeds(awaited).unwrap_or(crate::DEFAULT_SPEEDS);
        let load = self.load(now, awaited);
        // Requests that wait for a slot share no step.
        let running = load.in_flight().min(load.limit.unwrap_or(u32::MAX));
        let outcome = ticket.outcome(now, ending, &speeds, running);
        self.learn(&mut ticket, &outcome);
        if let Some(pass) = &ticket.pass {
            self.queues.of(&pass.pool).settle(now, pass, outcome.engine_us);
        }
        let was_answered = outcome.by == EndedBy::Engine && ending != Ending::Failed(Failure::Stalled);
        self.fleet.stop_awaiting(now, awaited, was_answered);
        if let Some(turn) = ticket.turn {
            self.report_turn(now, Turn::later(turn.mark, turn.worker, Phase::Ended));
        }
        let workers = [Some(prefill_worker), decode_worker];
        for (worker, adapter) in workers.into_iter().filter_map(|worker| worker.zip(ticket.adapter)) {
            if let Some(state) = self.fleet.by_id_mut(worker) {
                state.adapter_slots.on_ended(adapter);
            }
        }
        if was_waiting && matches!(ending, Ending::Done { .. }) {
            self.assume_first_token(now, &mut ticket);
        }
        if ticket.prefill_done.is_none() {
            self.ledger.release(now, ticket.prefill);
        }
        if let Some(decode) = ticket.decode {
            self.ledger.release(now, decode);
        }
        let is_computed = match ending {
            Ending::Done { .. } => true,
            Ending::Cancelled | Ending::Interrupted => !was_waiting,
            Ending::Refused | Ending::Failed(_) => ticket.first_token.is_some(),
        };
        if !is_computed && ticket.prefill_done.is_none() {
            ticket.speculative.inspect(|id| self.caches.speculative.withdraw(*id));
            ticket.approximate.inspect(|id| self.caches.approximate.withdraw(*id));
        }
        if ticket.first_token.is_none() && matches!(ending, Ending::Done { .. }) {
            self.transfer_worked(now, &ticket, None);
        } else if ticket.first_token.is_none()
            && ending == Ending::Failed(Failure::Errored)
            && blamed != Some(prefill_worker)
        {
            self.transfer_failed(now, &mut ticket);
        }
        self.health.judge(&mut self.fleet, &ticket, &outcome, blamed);
        if let Ending::Done { cached_tokens } = ending {
            self.on_progress(now, decode_worker.unwrap_or(prefill_worker));
            self.on_adapter_output(decode_worker.unwrap_or(prefill_worker), &ticket);
            self.compare_prediction(slot, prefill_worker, &ticket, cached_tokens);
        }
    }

    fn compare_prediction(&mut self, slot: Option<Slot>, worker: WorkerId, ticket: &Ticket, cached: Option<u32>) {
        // If the worker was removed, its slot may belong to another one.
        let is_same_worker = slot.is_none() || slot == self.fleet.slot(worker);
        let is_comparable = ticket.comparable && is_same_worker;
        let Some((cached, state)) = cached.zip(self.fleet.by_id_mut(worker)) else {
            return;
        };
        if let Some(remembered) = ticket.remembered {
            state.conversation_error.observe(remembered, cached);
        }
        let is_excused = ticket.may_miss && cached < ticket.predicted;
        if ticket.tests_index && is_same_worker && !is_excused {
            state.contradictions.observe(ticket.predicted, cached);
        }
        if is_comparable && is_excused {
            state.prediction_error.count(ticket.predicted, cached);
        } else if is_comparable {
            state.prediction_error.observe(ticket.predicted, cached);
        }
    }
}

/// Tokens that the decode worker of a split request hasn't cached; 0 if the request isn't split.
fn transfer_tokens(decision: &Decision, request: &RequestFacts<'_>) -> u32 {
    let Plan::Split { decode, .. } = decision.plan else {
        return 0;
    };
    let cached = decision.candidate(decode).map_or(0, |c| c.inputs.gpu_tokens);
    request.prompt_tokens.saturating_sub(cached)
}
