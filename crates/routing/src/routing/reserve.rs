//! Reserves the load of a decision, and writes the request's [`Ticket`].

use cairn_index::Role;

use super::ticket::{Awaited, Ticket};
use super::token_count::TokenCount;
use super::{CONFIRMATION_TTL, Routing};
use crate::cache::inferred_stores::StoreTest;
use crate::cache::overlay::OverlayId;
use crate::cache::prediction_error::{TRUST_FULL, TRUST_MIN};
use crate::cache::recency::Forecast;
use crate::cache::reported_misses::ExpectedHit;
use crate::choice::cost::sum;
use crate::load::adapter_slots::Adapter;
use crate::load::ledger::{RequestLoad, ReservationId};
use crate::load::stall_debt::ChargedPrompt;
use crate::model::speeds::pairs;
use crate::queue::{pool::Dispatch, view::View};
use crate::scaling::lending::PromptUse;
use crate::units::PrefillSize;
use crate::working_set::gate::capacity_of;
use crate::{Decision, Exit, Inputs, KeySource, Micros, Plan, RequestFacts, Slot, ViewState, Work};

/// Longest time from a prompt's first token until a healthy index shows the blocks.
const EVENT_DELAY_MAX: Micros = Micros::from_ms(400);

/// Minimum lifetime of a speculative prefix during the prefill.
const SPECULATIVE_TTL_MIN: Micros = Micros::from_ms(2_000);

/// Maximum lifetime of a speculative prefix during the prefill. A prefill that takes longer has probably been lost.
const SPECULATIVE_TTL_MAX: Micros = Micros::from_ms(60_000);

/// A request that is being sent to the chosen workers.
#[derive(Clone, Copy)]
struct Outgoing<'a> {
    now: Micros,
    request: &'a RequestFacts<'a>,
    choice: &'a Decision,
    /// The worker that computes the prompt, with the inputs of the rating.
    prefill: Slot,
    inputs: &'a Inputs,
    /// The decode worker, if the request is disaggregated.
    decode: Option<Slot>,
}

impl Outgoing<'_> {
    fn slots(&self) -> impl Iterator<Item = Slot> + use<> {
        std::iter::once(self.prefill).chain(self.decode)
    }
}

/// The overlay entries for a prefix that a worker is expected to cache.
struct ExpectedPrefix {
    speculative: Option<OverlayId>,
    approximate: Option<OverlayId>,
    /// Whether the index won't show the prefix.
    is_unindexed: bool,
}

impl Routing {
    /// Reserves load for a decision. Returns `None` if there are too many reservations or the worker was removed.
    pub(super) fn reserve(
        &mut self,
        now: Micros,
        choice: &Decision,
        request: &RequestFacts<'_>,
        dispatch: Option<Dispatch>,
    ) -> Option<Ticket> {
        let sending = Outgoing {
            now,
            request,
            choice,
            prefill: self.fleet.slot(choice.prefill_worker())?,
            inputs: &choice.candidate(choice.prefill_worker())?.inputs,
            decode: match choice.plan {
                Plan::Whole { .. } => None,
                Plan::Split { decode, .. } => Some(self.fleet.slot(decode)?),
            },
        };
        let (prefill, decode) = self.reserve_load(sending, dispatch.as_ref())?;
        self.note_sent(sending, std::iter::once(prefill).chain(decode));
        let prefix = self.expect_prefix(sending);
        if !request.streamed && decode.is_none() {
            let takes = Micros(sum([choice.terms.fetch_us, choice.terms.prefill_us]));
            let due = now.plus(Micros(sending.inputs.prefills_ahead_us())).plus(takes);
            self.ledger.hide(prefill, due, takes, prefix.speculative);
            if self.fleet.may_be_far_behind(now, sending.prefill) {
                self.ledger.note_wait(prefill);
            }
        }
        let forecast = self.forecast(sending);
        let store_test = self.store_test(sending);
        let turn = self.start_turn(now, choice, request, dispatch.as_ref());
        let arrived = dispatch.as_ref().map_or(now, |dispatch| dispatch.arrived);
        let mut ticket = Ticket {
            turn,
            forecast,
            store_test,
            dispatch,
            ..self.ticket(sending, prefill, decode, &prefix)
        };
        if let Some(test) = store_test
            && choice.inferred_tokens == 0
            && test.loaded_tokens() > 0
        {
            // The engine loads without a credit too, which shows when a slow store has recovered.
            let mut inputs = *sending.inputs;
            inputs.shared_tokens += test.loaded_tokens();
            ticket.load = inputs.expected_load();
        }
        if !ticket.is_background() {
            self.sizer(now)
                .count_sent(choice, arrived, request.prompt_tokens, turn.as_ref());
            if let Some(dispatch) = &ticket.dispatch
                && self.fleet.background(&dispatch.pool).borrows_from(dispatch.claim.class)
                && let Some(arrivals) = self.arrivals.get_mut(&*dispatch.pool)
                && let Some(state) = self.fleet.get(sending.prefill)
            {
                let prompt = PromptUse {
                    keys: request.keys,
                    block_tokens: request.block_tokens,
                    cached_tokens: sending.inputs.gpu_tokens,
                    role: usize::from(state.facts.role != Role::Prefill),
                    capacity_tokens: capacity_of(&state.facts),
                };
                arrivals.lenders.on_sent(now, &dispatch.claim, &prompt);
            }
        }
        if ticket.has_assumed_size {
            self.media_sizes.on_probe();
        }
        self.add_to_class(&mut ticket, choice, request);
        self.update_scans(sending);
        Some(ticket)
    }

    /// Adds the request to the ledger. Returns the reservations on the prefill worker and on the decode worker.
    fn reserve_load(
        &mut self,
        sending: Outgoing<'_>,
        dispatch: Option<&Dispatch>,
    ) -> Option<(ReservationId, Option<ReservationId>)> {
        let Outgoing {
            now, request, choice, ..
        } = sending;
        let sequences = request.sequences();
        let output = (choice.rated.output_tokens / 2).saturating_mul(sequences.get());
        let context_tokens = request.read_tokens().saturating_add(output);
        let adapter_slots = &self.fleet.get(sending.prefill)?.adapter_slots;
        // The engine computes later prompts first while the adapter has no slot.
        let (new_tokens, new_work) = match Adapter::named(request.adapter) {
            Some(adapter) if adapter_slots.lacks_slot(adapter) => (0, 0),
            Some(_) | None => (choice.terms.new_tokens, choice.terms.new_work),
        };
        let decodes_here = sending.decode.is_none();
        // The engine's report shows how much memory the guessed tokens really take.
        let certain = |tokens: u32| tokens.saturating_sub(request.guessed_tokens());
        let demand = RequestLoad {
            new_tokens,
            new_work: Work(new_work),
            new_pairs: pairs(new_tokens, request.prompt_tokens.saturating_sub(new_tokens)),
            memory_tokens: if decodes_here {
                certain(choice.terms.new_tokens).saturating_add(output)
            } else {
                0
            },
            guessed_tokens: if decodes_here {
                request.guessed_tokens().min(choice.terms.new_tokens)
            } else {
                0
            },
            context_tokens: if decodes_here { context_tokens } else { 0 },
            done_work: self
                .ledger
                .load(now, sending.prefill)
                .head_done_work(&sending.inputs.speeds),
            is_opaque: is_size_in_doubt(choice, sending.inputs)
                || request.fetches
                || request.has_assumed_size()
                || adapter_slots.may_delay(request.adapter),
            has_media: request.media.is_some(),
            sequences,
        };
        self.note_sending(now, sending.prefill, choice, dispatch, new_work);
        let size = PrefillSize {
            tokens: new_tokens.into(),
            work: demand.new_work,
        };
        let slos = choice.rated.slos;
        let speeds = &self.fleet.get(sending.prefill)?.speeds;
        let charged = ChargedPrompt {
            class: slos.class,
            is_job: slos.is_background,
            size,
            is_hidden: !request.streamed && decodes_here,
            is_overdue: dispatch.is_some_and(|dispatch| dispatch.exit == Exit::Overdue),
            routers: self.fleet.routers_with_jobs(request.pool),
        };
        self.ledger.add_stall(now, sending.prefill, speeds, &charged);
        let prefill = self.ledger.reserve(now, sending.prefill, demand)?;
        self.fleet.note_prefill(now, sending.prefill, size);
        let decode = (sending.decode).and_then(|slot| {
            self.ledger
                .reserve_transfer(now, slot, context_tokens, certain(context_tokens), sequences)
        });
        if !decodes_here && decode.is_none() {
            self.ledger.release(now, prefill);
            return None;
        }
        let borrowed = || self.fleet.borrowed_slo(request.pool, slos.class, request.max_output);
        if let Some(tpot_slo) = slos.tpot_slo.or_else(borrowed) {
            self.ledger.follow(decode.unwrap_or(prefill), tpot_slo);
        }
        if slos.tpot_slo.is_none() && request.max_output != 1 {
            self.ledger.follow_without_slo(decode.unwrap_or(prefill), slos.class);
        }
        Some((prefill, decode))
    }

    /// Reports the request to the estimators and health checks of the chosen workers.
    fn note_sent(&mut self, sending: Outgoing<'_>, reservations: impl Iterator<Item = ReservationId>) {
        let Outgoing {
            now, request, choice, ..
        } = sending;
        if let (Plan::Split { prefill, decode }, true) = (choice.plan, choice.rated.is_probe)
            && let Some(paths) = self.fleet.paths_mut((prefill, decode))
        {
            paths.on_probe(now, (prefill, decode), transfer_tokens(choice, request));
        }
        if let Some(model) = self.fleet.model_of(choice.prefill_worker()) {
            for lengths in model.lengths_with(choice.rated.slos.is_background) {
                lengths.on_sent(choice.rated.output_tokens);
            }
        }
        for (slot, id) in sending.slots().zip(reservations) {
            let Some(state) = self.fleet.get_mut(slot) else {
                continue;
            };
            state.circuit_breaker.on_sent(now);
            state.pace.on_sent(now);
            if let Some(adapter) = Adapter::named(request.adapter) {
                state.adapter_slots.on_sent(adapter, id);
            }
        }
        let terms = &choice.terms;
        for rank in self.ledger.ranks(&sending.prefill) {
            let Some(state) = self.fleet.get_mut(*rank) else {
                continue;
            };
            if *rank == sending.prefill {
                state.recent_work.add(now, terms.new_work as f64);
                state.recent_prefills.add(now, 1.0);
                state.progress.on_sent(now, sum([terms.fetch_us, terms.prefill_us]));
            } else {
                state.progress.expect_step(terms.prefill_us);
            }
        }
    }

    /// Notes that the prefill worker will soon have the request's prefix.
    fn expect_prefix(&mut self, sending: Outgoing<'_>) -> ExpectedPrefix {
        let Outgoing {
            now,
            request,
            choice,
            prefill: slot,
            ..
        } = sending;
        let is_text = request.key_source == KeySource::Text;
        let lacks_events = self.fleet.get(slot).is_some_and(|state| state.facts.is_approximate());
        let is_unindexed = is_text || lacks_events || self.caches.view != ViewState::Current;
        let twice_ttft = Micros(choice.terms.ttft().0.saturating_mul(2));
        let expires = now.plus(twice_ttft.clamp(SPECULATIVE_TTL_MIN, SPECULATIVE_TTL_MAX));
        let cached_blocks = choice.predicted.gpu.max(choice.speculative_tokens) / request.block_tokens.max(1);
        let cached_keys = request.depth_of(cached_blocks);
        let caches = &mut self.caches;
        let keys = request.keys;
        let speculative = (!is_text).then(|| caches.speculative.insert(slot, keys, cached_keys, expires));
        let approximate = is_unindexed.then(|| caches.approximate.add(now, slot, keys, cached_keys));
        ExpectedPrefix {
            speculative: speculative.flatten(),
            approximate: approximate.flatten(),
            is_unindexed,
        }
    }

    /// See [`Ticket::forecast`]. Call before the turn starts.
    fn forecast(&self, sending: Outgoing<'_>) -> Option<Forecast> {
        if sending.request.key_source == KeySource::Exact {
            return None;
        }
        let previous = sending.choice.rated.conversation?;
        self.fleet.get(sending.prefill)?.forecast(&previous)
    }

    /// See [`Ticket::store_test`].
    fn store_test(&self, sending: Outgoing<'_>) -> Option<StoreTest> {
        let Outgoing { request, choice, .. } = sending;
        if request.key_source != KeySource::Exact {
            return None;
        }
        let facts = &self.fleet.get(sending.prefill)?.facts;
        let previous = facts.unindexed_store.and(choice.rated.conversation.as_ref())?;
        let listed = |inputs: &Inputs| (inputs.cached_tokens() - inputs.inferred_tokens).max(inputs.speculative_tokens);
        let most_listed = choice.candidates().iter().map(|c| listed(&c.inputs)).max()?;
        let listed_tokens = choice.listed_tokens().max(choice.speculative_tokens);
        (self.caches.stores).test(previous, request.block_tokens, facts, listed_tokens, most_listed)
    }

    /// Learns from the hit that an engine has reported for a [`Ticket::store_test`].
    pub(super) fn observe_store(&mut self, test: StoreTest, cached_tokens: u32) {
        self.caches.stores.observe(test, cached_tokens);
        self.fleet.tier_stores = self.caches.stores.tiers().collect();
    }

    /// A queue scan that is still valid has to read the request's workers again.
    fn update_scans(&mut self, sending: Outgoing<'_>) {
        if !self.queues.has_valid_scan(sending.now) {
            return;
        }
        for slot in sending.slots() {
            self.fleet.sum_up_worker(sending.now, slot, &mut self.ledger);
        }
        let view = View::new(sending.now, &self.fleet, &self.ledger);
        for slot in sending.slots() {
            for state in self.fleet.states(self.ledger.ranks(&slot)) {
                self.queues.on_sent(view, state.facts.worker);
            }
        }
    }

    /// The ticket, without `turn`, `forecast`, `store_test`, `dispatch` and `class_share`.
    fn ticket(
        &self,
        sending: Outgoing<'_>,
        prefill: ReservationId,
        decode: Option<ReservationId>,
        prefix: &ExpectedPrefix,
    ) -> Ticket {
        let Outgoing {
            now,
            request,
            choice,
            inputs,
            ..
        } = sending;
        let terms = &choice.terms;
        let worker = choice.prefill_worker();
        let predicted = choice.listed_tokens();
        let has_exact_keys = request.key_source == KeySource::Exact;
        let is_synced = self
            .worker(worker)
            .is_some_and(|facts| facts.sync_state.reason().is_none());
        // Without events, a prediction knows of no eviction, and includes the prompts in flight. SGLang shares nothing within a batch.
        let is_guess =
            prefix.is_unindexed && (choice.is_crowded || (inputs.waiting > 0 && choice.speculative_tokens > 0));
        let used_tokens = inputs.capacity_tokens * u64::from(inputs.kv_usage) / 1024 + inputs.queued_tokens;
        let mut states = sending.slots().filter_map(|slot| self.fleet.get(slot));
        Ticket {
            prompt_tokens: request.prompt_tokens,
            resized_tokens: 0,
            has_assumed_size: request.has_assumed_size(),
            turn: None,
            forecast: None,
            store_test: None,
            dispatch: None,
            class_share: None,
            prompts: request.prompts.max(1),
            progress: TokenCount::new(request),
            plan: choice.plan,
            prefill,
            decode,
            speculative: prefix.speculative,
            approximate: prefix.approximate,
            predicted,
            transfer_tokens: transfer_tokens(choice, request),
            prefill_done: None,
            transfer: None,
            has_failed_transfer: false,
            comparable: has_exact_keys && choice.speculative_tokens <= predicted,
            tests_index: has_exact_keys
                && is_synced
                && !prefix.is_unindexed
                && !self.awaits_events(now, sending.prefill, choice, request),
            may_miss: is_guess || (inputs.capacity_tokens > 0 && used_tokens > inputs.capacity_tokens / 2),
            expected_hit: expected_hit(choice, inputs),
            first_token: None,
            is_streamed: request.streamed,
            max_output: request.max_output,
            is_overdue: false,
            awaited: Awaited {
                worker,
                since: now,
                first_token_us: terms.ttft().0.saturating_sub(terms.transfer_us),
            },
            adapter: Adapter::named(request.adapter),
            usage: None,
            fingerprint: request.fingerprint,
            fetches: request.fetches,
            sent: now,
            found_sound: states.all(|state| !state.facts.fails_checks && !state.suspicion.is_dead),
            has_stalled: false,
            upload: None,
            ttft: terms.ttft(),
            fetch_us: terms.fetch_us,
            load: inputs.expected_load(),
            token_us: terms.token_us,
        }
    }

    /// Whether the worker may have more of a prompt than predicted, because KV events are still in transit.
    fn awaits_events(&self, now: Micros, slot: Slot, choice: &Decision, request: &RequestFacts<'_>) -> bool {
        let blocks = (choice.speculative_tokens / request.block_tokens.max(1)) as usize;
        let expires = now.plus(CONFIRMATION_TTL.since(EVENT_DELAY_MAX));
        let is_overdue = |key: &_| self.caches.speculative.is_ready_until(slot, *key, expires);
        choice.speculative_tokens > choice.listed_tokens()
            && !request.keys.get(blocks.wrapping_sub(1)).is_some_and(is_overdue)
    }
}

/// Whether most of a prefill's estimated tokens are a hit that the engine sometimes lacks. The engine computes either far fewer or far more
/// tokens, so the time says nothing about its speed. At the least trust, the engine never has the hit, and the estimate is right.
fn is_size_in_doubt(decision: &Decision, inputs: &Inputs) -> bool {
    let uncached_tokens = inputs.prompt_tokens.saturating_sub(inputs.cached_tokens());
    inputs.trust > TRUST_MIN && inputs.trust < TRUST_FULL && decision.terms.new_tokens / 2 > uncached_tokens
}

/// The hit of a later turn on the worker with these `inputs`; `None` if the worker has nothing of the conversation's own tokens.
fn expected_hit(decision: &Decision, inputs: &Inputs) -> Option<ExpectedHit> {
    let previous = decision.rated.conversation?;
    let tokens = decision.listed_tokens().max(decision.speculative_tokens);
    let is_cached = previous.ended.is_some() && tokens > previous.tokens.saturating_sub(previous.own_tokens);
    is_cached.then_some(ExpectedHit {
        tokens,
        waits: inputs.waiting > 0,
    })
}

/// Tokens that the decode worker of a disaggregated request hasn't cached; 0 if the request isn't disaggregated.
fn transfer_tokens(decision: &Decision, request: &RequestFacts<'_>) -> u32 {
    let Plan::Split { decode, .. } = decision.plan else {
        return 0;
    };
    let cached = decision.candidate(decode).map_or(0, |c| c.inputs.gpu_tokens);
    request.prompt_tokens.saturating_sub(cached)
}
