//! The lifecycle of a routed request: reserve after the decision, observe the first token, release exactly once.

use cairn_index::{WorkerId, WorkerOverlap};

use super::{Routing, ViewState};
use crate::adapter_slots::Adapter;
use crate::ledger::{Demand, ReservationId};
use crate::overlay::OverlayId;
use crate::utilization::RECENT_PREFILL;
use crate::{Choice, Ending, Failure, Fingerprint, KeySource, Micros, Plan, Reason, RequestFacts, Slot, Spare, Turn};

/// Lifetime of a speculative prefix after its request's first token. The blocks exist by then, and the view shows them
/// within a few hundred milliseconds.
pub const CONFIRMATION_TTL: Micros = Micros::from_ms(2_000);

/// Minimum lifetime of a speculative prefix during its prefill.
const SPECULATIVE_TTL_MIN: Micros = Micros::from_ms(2_000);

/// Maximum lifetime of a speculative prefix during its prefill. A prefill that takes longer has probably been lost.
const SPECULATIVE_TTL_MAX: Micros = Micros::from_ms(60_000);

/// Lifetime of a prefix in the approximate cache of a worker without KV events.
const APPROXIMATE_TTL: Micros = Micros::from_ms(600_000);

/// After so many prefills in a row that shared their worker, its speed is learned from such prefills too.
const UNMEASURED_MAX: u32 = 3;

/// A reserved request. It isn't `Clone`, so that it is given back to [`Routing::finish`] exactly once (INV-13).
#[derive(Debug)]
#[must_use = "the request counts as load until its ticket is given back to `finish`"]
pub struct Ticket {
    plan: Plan,
    prefill: ReservationId,
    decode: Option<ReservationId>,
    speculative: Option<OverlayId>,
    approximate: Option<OverlayId>,
    predicted: u32,
    /// Tokens that a split request's decode worker gets from the prefill worker.
    transfer_tokens: u32,
    prefill_done: Option<Micros>,
    /// Whether the engine's `cached_tokens` can be compared with `predicted`.
    comparable: bool,
    /// Whether requests take most of the worker's KV memory. Blocks may then be evicted before the engine gets to this one, and
    /// a miss says nothing about the index.
    may_be_evicted: bool,
    /// Whether the first token has arrived or is assumed to exist.
    has_first_token: bool,
    pub(super) saw_first_token: bool,
    pub(super) is_streamed: bool,
    pub(super) max_output: u32,
    /// Whether the request has counted as late for its worker's pace.
    pub(super) is_overdue: bool,
    pub(super) awaited: Awaited,
    adapter: Option<Adapter>,
    output_tokens: Option<u32>,
    pub(super) prompt_tokens: u32,
    pub(super) turn: Option<Turn>,
    /// Tokens of an earlier turn on the same worker, if the index couldn't know them.
    remembered: Option<u32>,
    pub(super) charged: Option<Charged>,
    pub(super) fingerprint: Fingerprint,
    /// See [`RequestFacts::fetches`].
    pub(super) fetches: bool,
    pub(super) sent: Micros,
    /// Whether nothing said that its engines were dead when it was sent.
    pub(super) found_sound: bool,
    /// Whether its worker has stalled with it, and it has had no output since.
    pub(super) has_stalled: bool,
    /// Time of an output token in its pool.
    pub(super) step_us: f64,
}

/// The engine time that a request has added to its tenant's account.
#[derive(Clone, Copy, Debug)]
pub(super) struct Charged {
    pub(super) flow: crate::queue::FlowKey,
    pub(super) weight: u32,
    pub(super) time_us: u64,
}

/// The worker that a request waits for: the prefill worker of a split request, and then its decode worker.
#[derive(Clone, Copy, Debug)]
pub(super) struct Awaited {
    pub(super) worker: WorkerId,
    pub(super) since: Micros,
    /// Prefill work of the request there.
    pub(super) work: u64,
    /// Estimated time from `since` to the first token, if the worker isn't slow.
    pub(super) first_token_us: f64,
    /// The work that the worker had been sent by then, with this request.
    pub(super) sent_work: u64,
    /// The same for other routers, as time.
    pub(super) others_us: u64,
}

impl Ticket {
    /// Records the length of the response, from the engine's usage report.
    pub fn set_output(&mut self, tokens: u32) {
        self.output_tokens = Some(tokens);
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
}

impl Routing {
    /// Reserves load for the last decision. Returns `None` if there are too many reservations or the worker was
    /// removed.
    pub fn reserve(&mut self, now: Micros, choice: &Choice, request: &RequestFacts<'_>) -> Option<Ticket> {
        let slot = self.fleet.slot(choice.prefill_worker())?;
        let terms = &choice.terms;
        let output = request.expected_output / 2;
        let split = match choice.plan {
            Plan::Whole { .. } => None,
            Plan::Split { decode, .. } => Some(self.fleet.slot(decode)?),
        };
        let demand = Demand {
            new_tokens: terms.new_tokens,
            new_work: terms.new_work,
            // Requests with one prefix share its blocks, so that only new ones take memory.
            context_tokens: match split {
                Some(_) => 0,
                None => terms.new_tokens.saturating_add(output),
            },
        };
        let prefill = self.ledger.reserve(now, slot, demand)?;
        let decode = match split {
            None => None,
            Some(to) => {
                let context_tokens = request.prompt_tokens.saturating_add(output);
                let Some(id) = self.ledger.reserve_transfer(now, to, context_tokens) else {
                    self.ledger.release(now, prefill);
                    return None;
                };
                Some(id)
            }
        };
        // Decaying mean over about 16 requests.
        self.typical_work = (self.typical_work * 15 + terms.new_work) / 16;
        let adapter = Adapter::named(request.adapter);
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
            state.sent_work = state.sent_work.saturating_add(terms.new_work);
            state
                .progress
                .on_sent(now, terms.fetch_us.saturating_add(terms.prefill_us));
        }
        let state = self.fleet.get(slot)?;
        let worker_is_approximate = state.facts.is_approximate();
        let at = self
            .candidates
            .binary_search_by_key(&choice.prefill_worker(), |c| c.worker);
        let estimated = at.map_or(0, |at| self.candidates[at].inputs.speeds.prefill_ns_per_token);
        let slowdown = f64::from(estimated) / f64::from(state.learned_speeds.current().prefill_ns_per_token);
        let awaited = Awaited {
            worker: choice.prefill_worker(),
            since: now,
            work: terms.new_work,
            first_token_us: terms.ttft().0.saturating_sub(terms.transfer_us) as f64 / slowdown.max(1.0),
            sent_work: state.sent_work,
            others_us: state.others_us,
        };
        let text = request.key_source == KeySource::Text;
        let block = request.block_tokens.max(1);
        let twice_ttft = choice.terms.ttft().0.saturating_mul(2);
        let expires = now.plus(Micros(twice_ttft.clamp(SPECULATIVE_TTL_MIN.0, SPECULATIVE_TTL_MAX.0)));
        let cached_blocks = choice.predicted.gpu.max(choice.speculative_tokens) / block;
        let speculative = if text {
            None
        } else {
            self.speculative.insert(slot, request.keys, cached_blocks, expires)
        };
        let approximate = (text || worker_is_approximate || self.view != ViewState::Current)
            .then(|| {
                self.approximate
                    .insert(slot, request.keys, 0, now.plus(APPROXIMATE_TTL))
            })
            .flatten();
        let predicted = choice.predicted.tokens();
        let admitted = self
            .admitted
            .take()
            .filter(|admitted| admitted.ordinal == choice.ordinal);
        let entry = admitted.map(|admitted| admitted.entry);
        let is_exact = request.key_source == KeySource::Exact;
        let previous = self
            .conversation
            .filter(|previous| !is_exact && previous.worker == choice.prefill_worker());
        Some(Ticket {
            prompt_tokens: request.prompt_tokens,
            turn: self.start_turn(
                now,
                choice,
                request,
                entry.map_or(Micros(0), |entry| now.since(entry.arrived)),
            ),
            remembered: previous.map(|previous| previous.tokens.min(request.prompt_tokens)),
            charged: entry.map(|entry| Charged {
                flow: entry.flow,
                weight: entry.claim.weight,
                time_us: entry.prefill_us,
            }),
            plan: choice.plan,
            prefill,
            decode,
            speculative,
            approximate,
            predicted,
            transfer_tokens: self.transfer_tokens(choice, request),
            prefill_done: None,
            comparable: is_exact && choice.speculative_tokens <= predicted,
            may_be_evicted: at.is_ok_and(|at| {
                let inputs = &self.candidates[at].inputs;
                let used = inputs.capacity_tokens * u64::from(inputs.kv_usage) / 1024;
                inputs.capacity_tokens > 0 && used + inputs.queued_work > inputs.capacity_tokens / 2
            }),
            has_first_token: false,
            saw_first_token: false,
            is_streamed: request.streamed,
            max_output: request.max_output,
            is_overdue: false,
            awaited,
            adapter,
            output_tokens: None,
            fingerprint: request.fingerprint,
            fetches: request.fetches,
            sent: now,
            found_sound,
            has_stalled: false,
            step_us: self
                .fleet
                .speeds(request.pool)
                .map_or(0.0, |speeds| speeds.decode_us(1)),
        })
    }

    /// The best worker that can take a request; `None` if there is none.
    pub fn spare(&mut self, now: Micros, request: &RequestFacts<'_>) -> Option<Spare> {
        let no_overlaps: &[WorkerOverlap] = &[];
        let choice = self.decide_as(now, request, no_overlaps, self.ordinal).ok()?;
        Some(match choice.reason {
            Reason::LastResort => Spare::LastResort,
            _ => Spare::Eligible,
        })
    }

    /// Call when the prefill worker of a split request has responded; its KV can now be transferred.
    pub fn prefill_done(&mut self, now: Micros, ticket: &mut Ticket) {
        if ticket.decode.is_none() || ticket.prefill_done.is_some() {
            return;
        }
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
        ticket.saw_first_token = true;
        self.observe_response(now, ticket, 1);
        ticket.saw_first_token = false;
        self.fleet.stop_awaiting(now, prefill, true);
        if let Some(state) = self.fleet.by_id_mut(prefill) {
            state.circuit_breaker.on_complete();
        }
        ticket.awaited.worker = decode;
        if let Some(state) = self.fleet.by_id_mut(decode) {
            let transfer_us = state.learned_speeds.current().transfer_us(ticket.transfer_tokens);
            state.progress.on_sent(now, transfer_us);
            ticket.awaited = Awaited {
                worker: decode,
                since: now,
                work: 0,
                first_token_us: transfer_us as f64,
                sent_work: state.sent_work,
                others_us: state.others_us,
            };
        }
    }

    /// Call at the first token, or at the complete response if it arrives in one piece.
    pub fn first_token(&mut self, now: Micros, ticket: &mut Ticket) {
        if ticket.has_first_token {
            // It was assumed, so its time teaches nothing.
            ticket.saw_first_token |= ticket.is_streamed;
            return;
        }
        ticket.has_first_token = true;
        match (ticket.decode, ticket.plan) {
            (Some(decode), Plan::Split { prefill, decode: to }) => {
                self.prefill_done(now, ticket);
                self.ledger.transfer_done(now, decode);
                if let (Some(done), Some(state)) = (ticket.prefill_done, self.fleet.by_id_mut(to)) {
                    state
                        .learned_speeds
                        .observe_transfer(now, ticket.transfer_tokens, now.since(done));
                }
                self.transfer_health.observe(now, prefill, to, true);
                self.on_worker_success(now, to);
            }
            (_, Plan::Whole { .. } | Plan::Split { .. }) => {
                self.on_prefill(now, ticket);
                self.on_worker_success(now, ticket.prefill_worker());
                self.await_confirmation(now, ticket);
            }
        }
        ticket.saw_first_token = true;
    }

    /// Call when the first token is due by the estimate, for responses that aren't streamed. The request then no longer
    /// counts as a waiting prefill. The worker's speed is learned from the time of the whole response.
    pub fn assume_first_token(&mut self, now: Micros, ticket: &mut Ticket) {
        if ticket.has_first_token {
            return;
        }
        ticket.has_first_token = true;
        if ticket.prefill_done.is_none() {
            self.ledger.assume_first_token(now, ticket.prefill);
            self.await_confirmation(now, ticket);
        }
        if let Some(decode) = ticket.decode {
            self.ledger.transfer_done(now, decode);
        }
    }

    /// Tokens that the decode worker of a split request hasn't cached; 0 if the request isn't split.
    fn transfer_tokens(&self, choice: &Choice, request: &RequestFacts<'_>) -> u32 {
        let Plan::Split { decode, .. } = choice.plan else {
            return 0;
        };
        let at = self.candidates.binary_search_by_key(&decode, |c| c.worker);
        let cached = at.map_or(0, |at| self.candidates[at].inputs.gpu_tokens);
        request.prompt_tokens.saturating_sub(cached)
    }

    fn on_worker_success(&mut self, now: Micros, worker: WorkerId) {
        self.on_progress(now, worker);
        if let Some(state) = self.fleet.by_id_mut(worker) {
            state.circuit_breaker.on_success();
        }
    }

    fn on_prefill(&mut self, now: Micros, ticket: &Ticket) {
        let Some(seen) = self.ledger.first_token(now, ticket.prefill) else {
            return;
        };
        if ticket.fetches {
            return;
        }
        let work = seen.demand.new_work;
        if let Some(state) = self.fleet.get_mut(seen.slot) {
            state.unmeasured = if seen.alone {
                0
            } else {
                state.unmeasured.saturating_add(1)
            };
        }
        if seen.alone && work > 0 {
            let is_last = self.ledger.load(now, seen.slot).own.waiting == 0;
            self.fleet.observe_step(now, seen.slot, work, seen.service, is_last);
        } else if let Some(state) = self.fleet.get(seen.slot)
            && work > 0
            && self.ledger.load(now, seen.slot).others.waiting > 0
        {
            // Under overload, other routers always have requests there. Their work is only roughly known, so only a first token
            // that is very late counts. All prefills are then assumed to be late by the same factor.
            let own_us = state.learned_speeds.current().prefill_us(work) as f64;
            let estimate_us = ticket.awaited.first_token_us.max(own_us);
            let late = seen.ttft.0 as f64 / estimate_us / state.pace.slowdown;
            if late > 2.0 && state.unmeasured >= UNMEASURED_MAX {
                let time = Micros((own_us * late.min(4.0) * state.pace.slowdown) as u64);
                self.fleet
                    .observe_prefill(now, seen.slot, work, time, 0.25 * own_us / estimate_us);
            }
        }
    }

    fn await_confirmation(&mut self, now: Micros, ticket: &Ticket) {
        if let Some(speculative) = ticket.speculative {
            self.speculative.set_ready(speculative, now.plus(CONFIRMATION_TTL));
        }
    }

    /// Call before [`Routing::finish`] if the KV transfer between the two workers of a split request failed.
    pub fn transfer_failed(&mut self, now: Micros, ticket: &Ticket) {
        if let (Plan::Split { prefill, decode }, false) = (ticket.plan, ticket.fetches) {
            self.transfer_health.observe(now, prefill, decode, false);
        }
    }

    /// Releases a request. `blamed` is the worker that the ending comes from. With `None`, that is the worker that sends the
    /// response, or either worker of a split whose prefill wasn't seen to end.
    pub fn finish(&mut self, now: Micros, mut ticket: Ticket, ending: Ending, blamed: Option<WorkerId>) {
        let (prefill_worker, response_worker) = match ticket.plan {
            Plan::Whole { worker } => (worker, worker),
            Plan::Split { prefill, decode } => (prefill, decode),
        };
        let slot = self.ledger.slot_of(ticket.prefill);
        match (ending, ticket.output_tokens) {
            (Ending::Done { .. }, Some(output)) => self.observe_response(now, &ticket, output),
            (Ending::Cancelled, _) => {
                // The client may have given up because the worker is slow.
                let pool = self
                    .fleet
                    .by_id(response_worker)
                    .and_then(|w| self.fleet.speeds(&w.facts.pool));
                let usual = pool.map_or(0, |speeds| speeds.output_tokens as u32);
                let output = if ticket.max_output > 0 {
                    ticket.max_output
                } else {
                    usual
                };
                self.observe_overdue(now, &mut ticket, output);
            }
            (Ending::Done { .. } | Ending::Refused | Ending::Failed(_), _) => {}
        }
        let was_answered = !matches!(ending, Ending::Cancelled | Ending::Failed(Failure::Stalled));
        self.fleet.stop_awaiting(now, ticket.awaited.worker, was_answered);
        let cached = match ending {
            Ending::Done { cached_tokens } => cached_tokens,
            Ending::Cancelled | Ending::Refused | Ending::Failed(_) => None,
        };
        self.end_turn(now, &ticket, cached, ticket.output_tokens);
        if let Some(((remembered, cached), state)) =
            ticket.remembered.zip(cached).zip(self.fleet.by_id_mut(prefill_worker))
        {
            state.conversation_error.observe(remembered, cached);
        }
        let workers = [Some(prefill_worker), ticket.decode.map(|_| response_worker)];
        for (worker, adapter) in workers.into_iter().filter_map(|worker| worker.zip(ticket.adapter)) {
            if let Some(state) = self.fleet.by_id_mut(worker) {
                state.adapter_slots.on_ended(adapter);
            }
        }
        let teaches = matches!(ending, Ending::Done { .. } | Ending::Cancelled);
        if ticket.prefill_done.is_none() {
            self.release(now, ticket.prefill, teaches);
        }
        if let Some(decode) = ticket.decode {
            self.release(now, decode, teaches);
        }
        let is_computed = match ending {
            Ending::Done { .. } => true,
            Ending::Cancelled => ticket.has_first_token,
            Ending::Refused | Ending::Failed(_) => ticket.saw_first_token,
        };
        if !is_computed && ticket.prefill_done.is_none() {
            for (overlay, id) in [
                (&mut self.speculative, ticket.speculative),
                (&mut self.approximate, ticket.approximate),
            ] {
                if let Some(id) = id {
                    overlay.withdraw(id);
                }
            }
        }
        self.assign_blame(now, &ticket, ending, blamed);
        if let Ending::Done { cached_tokens } = ending {
            self.on_progress(now, response_worker);
            self.compare_prediction(slot, prefill_worker, &ticket, cached_tokens);
        }
    }

    /// `teaches`: the time for which the request held its slot is typical.
    fn release(&mut self, now: Micros, id: ReservationId, teaches: bool) {
        let Some(ended) = self.ledger.release(now, id) else {
            return;
        };
        if let (Some(time), Some(state)) = (ended.decode.filter(|_| teaches), self.fleet.get_mut(ended.slot)) {
            state.learned_speeds.observe_service(now, time);
        }
    }

    fn compare_prediction(&mut self, slot: Option<Slot>, worker: WorkerId, ticket: &Ticket, cached: Option<u32>) {
        let Some(cached) = cached.filter(|_| ticket.comparable) else {
            return;
        };
        // If the worker was removed, its slot may belong to another one.
        if slot.is_some() && slot != self.fleet.slot(worker) {
            return;
        }
        match self.fleet.by_id_mut(worker) {
            Some(state) if ticket.may_be_evicted && cached < ticket.predicted => {
                state.prediction_error.count(ticket.predicted, cached);
            }
            Some(state) => state.prediction_error.observe(ticket.predicted, cached),
            None => {}
        }
    }
}

impl Ticket {
    pub(super) fn prefill_worker(&self) -> WorkerId {
        match self.plan {
            Plan::Whole { worker } => worker,
            Plan::Split { prefill, .. } => prefill,
        }
    }
}
