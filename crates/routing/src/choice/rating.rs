//! The candidates of a request: what each worker of its pool would have to do, and whether it can serve the request.

use cairn_index::{Role, WorkerId};

use crate::cache::conversations::Prompt;
use crate::cache::hand_over::{HandOvers, move_if_cached};
use crate::cache::hot_prefixes::KnownPrefix;
use crate::cache::replication::credit_comparison;
use crate::choice::batch::{Costs, Response};
use crate::choice::cost::{self, GroupInputs, Inputs, NEVER_CHOSEN};
use crate::choice::policy::Candidate;
use crate::choice::risk::{Aim, Effect};
use crate::choice::selection::is_last_resort;
use crate::fleet::suitability::Requirements;
use crate::ids::Slot;
use crate::load::adapter_slots::Adapter;
use crate::queue::{ahead::Ahead, gate::Gate};
use crate::{IneligibleReason, KeySource, Load, Micros, RequestFacts, Reuse, Terms, ViewState, WorkerFacts};
use crate::{cache::Caches, fleet::Fleet, load::ledger::Ledger};

/// What was found for one request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rated {
    /// Sorted by worker.
    pub(crate) candidates: Vec<Candidate>,
    /// The earlier prompt that the request continues.
    pub(crate) conversation: Option<Prompt>,
    /// The draining worker that has that prompt, and hands it over.
    pub(crate) keeper: Option<WorkerId>,
    /// Its hot prefixes.
    pub(crate) known_prefixes: Vec<KnownPrefix>,
    /// Blocks that some worker can reuse; 0 if its prefix is still being computed for the first time.
    pub(crate) reusable_blocks: u32,
    /// Expected length of its response.
    pub(crate) output_tokens: u32,
    pub(crate) aim: Aim,
    /// Whether its decision ignores what was learned about transfer paths.
    pub(crate) is_probe: bool,
    /// The pause that its response can bear in a group; `None` if no pause matters.
    pub(crate) bearable_pause: Option<Micros>,
}

/// What a rating reads.
pub(crate) struct Rater<'a> {
    pub(crate) fleet: &'a Fleet,
    pub(crate) ledger: &'a Ledger,
    pub(crate) caches: &'a mut Caches,
    pub(crate) hand_overs: &'a HandOvers,
    pub(crate) ordinal: u64,
    pub(crate) ahead: &'a Ahead,
    pub(crate) aim: Aim,
}

impl Rater<'_> {
    /// Rates each worker of the request's pool.
    pub(crate) fn rate(self, now: Micros, request: &RequestFacts<'_>, reuse: &dyn Fn(WorkerId) -> Reuse) -> Rated {
        let block = request.block_tokens.max(1);
        let text = request.key_source == KeySource::Text;
        let (conversation, ordinal) = (self.caches.conversations.find(request.keys), self.ordinal);
        let (fleet, typical_work) = (self.fleet, self.ledger.typical_work());
        let slots = &*fleet.slots_of(request.pool, request.other_pools);
        let mut needs = Requirements::of(fleet, slots, request);
        let keeper = conversation.and_then(|previous| self.hand_overs.keeper_of(now, &previous));
        needs.keeper = keeper.filter(|keeper| fleet.by_id(*keeper).is_some_and(|state| state.facts.draining));
        let adapter = Adapter::named(request.adapter);
        let model = fleet.model(request.pool);
        let lengths = model.map(|model| model.lengths).unwrap_or_default();
        let output_tokens = lengths.expected(request.max_output, request.expected_output);
        let response = Response {
            steps: output_tokens.saturating_sub(1).into(),
            context: request.prompt_tokens.saturating_add(output_tokens / 2),
            least_step_us: model.map_or(0.0, |model| f64::from(model.speeds.step_us) * model.least_factor),
        };
        let reuse_of = |slot: Slot| {
            let state = fleet.get(slot).filter(|_| !text);
            state.map_or_else(Reuse::default, |state| reuse(state.facts.worker))
        };
        let ([speculative, approximate], cached) = (&mut self.caches.found, |slot| reuse_of(slot).gpu / block);
        self.caches.speculative.look_up(request.keys, cached, speculative);
        self.caches.approximate.look_up(request.keys, |_| 0, approximate);
        let any_fresh = slots.iter().any(|s| self.ledger.load(now, *s).report_age.is_some());
        let in_flight_tokens = speculative.max() * block;
        // Requests in flight compute at least half of the prompt, and no worker had that half before: a burst of requests
        // with one uncached prefix.
        let half = request.prompt_tokens / 2;
        let lacked_half = |slot: &Slot| {
            let cached = reuse_of(*slot).gpu;
            let before = || speculative.cached_before(*slot, cached / block) * block;
            in_flight_tokens >= cached + half || in_flight_tokens >= before() + half
        };
        let cold = in_flight_tokens > half && slots.iter().all(lacked_half);
        // A prefix that has only just been computed may be that of one burst. It gets one copy at a time.
        let computes_half = |slot: &Slot| {
            let blocks = speculative.blocks(*slot);
            (blocks - speculative.cached_before(*slot, blocks)) * block > half
        };
        let is_new = |slot: &Slot| reuse_of(*slot).gpu <= half || speculative.blocks(*slot) * block > half;
        let is_copied =
            cold || (in_flight_tokens > half && slots.iter().any(computes_half) && slots.iter().all(is_new));
        let has_goals = self.aim.goal.is_some() || fleet.has_targets(slots, self.aim.class, self.ledger);
        let has_stakes = has_goals || fleet.expects_responses(request.pool);
        let load_penalty_percent = cost::load_penalty_percent(fleet.utilization(request.pool), cold, has_goals);
        let group_percent = cost::load_penalty_percent(fleet.group_utilization(request.pool), false, has_goals);
        let gate = fleet.gate(request.pool);
        let since = |chosen: Option<u64>| {
            chosen.map_or(NEVER_CHOSEN, |last| {
                ordinal.saturating_sub(last).min(u64::from(NEVER_CHOSEN - 1)) as u32
            })
        };
        let lacks_decoders = fleet.lacks_decoders(slots);
        let mut paths = request
            .pools()
            .filter(|_| request.may_split)
            .filter_map(|pool| fleet.paths(pool));
        let probed = paths.find(|paths| paths.is_probe(now, request));
        let (mut candidates, mut doubted) = (Vec::with_capacity(slots.len()), Vec::new());
        for &slot in slots {
            let Some(state) = fleet.get(slot) else { continue };
            let load = (self.ledger.load(now, slot)).without(state.adapter_slots.stalled_requests());
            let mut cached = reuse_of(slot);
            if text || self.caches.view != ViewState::Current || state.facts.is_approximate() {
                cached.gpu = cached.gpu.max(approximate.blocks(slot) * block);
            }
            if let Some(previous) = conversation.filter(|previous| previous.worker == state.facts.worker)
                && request.key_source != KeySource::Exact
                && previous.started >= state.cached_since
            {
                // The index can't know this prompt, but its conversation was here.
                let tokens = previous.tokens.min(request.keys.len() as u32 * block);
                let trusted =
                    u64::from(tokens) * u64::from(state.conversation_error.trust()) / u64::from(cost::TRUST_FULL);
                cached.gpu = cached.gpu.max(trusted as u32);
            }
            let (passed, ahead) = self.ahead.work_for(state.facts.worker, self.aim.class);
            let is_trial = state.pace.factor > 1.0 && load.in_flight() == 0 && state.pace.is_trial_due(now);
            let (mut speeds, slowdown) = match is_trial {
                true => (state.speeds.times(1.0 / state.pace.factor), 1.0),
                false => (state.speeds, state.pace.slowdown),
            };
            let role = state.facts.acting_role(lacks_decoders);
            if let Some(paths) = probed.filter(|_| role == Role::Decode) {
                speeds = paths.probe_speeds(now, speeds);
            }
            let batch = state.batch(&speeds, &load, self.ledger.work_rate(now, slot));
            let capacity_tokens = state.facts.capacity_tokens;
            let usage = usage(capacity_tokens, &load);
            let costs = match role {
                Role::Both | Role::Decode => response.costs(&speeds, &batch, capacity_tokens, usage, slowdown),
                Role::Prefill | Role::Store => Costs::default(),
            };
            if let Some(usual) = lengths.running() {
                speeds.service_us = ((usual - 1.0) * costs.token_us) as u64;
            }
            let arrivals_percent = if request.may_split {
                let new = request.prompt_tokens.saturating_sub(cached.gpu);
                let prefill_us = speeds.prefill_us(speeds.work(new, cached.gpu));
                cost::arrivals_penalty_percent(state.recent_prefills.work(now), prefill_us)
            } else {
                0
            };
            let freed_tokens = freed_tokens(&state.facts, &load);
            let duplicates = u64::from(self.caches.speculative.duplicate_blocks(slot)) * u64::from(block);
            let queued = |own: u64, others: u64| {
                (own + others).saturating_sub(duplicates) + u64::from(load.unexplained_waiting) * typical_work + ahead
            };
            let mut inputs = Inputs {
                prompt_tokens: request.prompt_tokens,
                expected_output: output_tokens,
                gpu_tokens: cached.gpu,
                cpu_tokens: cached.cpu,
                shared_tokens: cached.shared,
                peer_tokens: cached.peer,
                speculative_tokens: speculative.blocks(slot) * block,
                trust: state.prediction_error.trust(),
                in_flight: load.in_flight() + passed,
                waiting: load.prefills() + load.unexplained_waiting + passed,
                queued_work: queued(load.own.prefill_work, load.others.prefill_work),
                queued_tokens: queued(load.own.prefill_tokens, load.others.prefill_tokens),
                done_tokens: load.done_tokens(&state.speeds),
                head_done_us: load.head_done_us(&state.speeds),
                context_tokens: load.own.decode_tokens + load.others.decode_tokens,
                max_num_seqs: state.slots,
                capacity_tokens,
                kv_usage: load.kv_usage,
                freed_tokens,
                // Beyond the work that `queued_tokens` contains for them.
                unexplained_tokens: u64::from(load.unexplained_waiting) * freed_tokens.saturating_sub(typical_work),
                stale: any_fresh && load.report_age.is_none(),
                since_chosen: since(state.last_chosen),
                // Other clients' requests were prefills not long ago.
                recent_work: state.recent_work.work(now) + u64::from(load.unexplained_running) * typical_work,
                load_penalty_percent: load_penalty_percent
                    + arrivals_percent
                    + gate.map_or(0, |gate| gate.eviction_percent(&state.facts)),
                replication_credit_us: 0,
                adapter_slot_us: adapter.map_or(0, |adapter| {
                    let loaded = state.facts.adapters.len();
                    state.adapter_slots.cost_us(adapter, loaded, speeds.service_us)
                }),
                slowdown_us: costs.slowdown_us,
                step_us: (batch.step_us as u32).max(1),
                token_us: costs.token_us as u32,
                // A burst waits for the one copy of its prefix.
                batch_us: if cold { 0 } else { costs.batch_us },
                pause_percent: costs.pause_percent,
                memory_ns_per_token: costs.memory_ns_per_token,
                // Evictions matter if conversations depend on the caches, and no store keeps their blocks.
                copies_cost: cached.peer > 0 && cached.shared == 0 && gate.is_some_and(Gate::has_valuable_caches),
                risk: self.aim.risk(),
                group: load.group.exists().then(|| GroupInputs {
                    beside: load.beside(&speeds),
                    backlog_work: load.group.backlog_work,
                    step_work: load.group.step_work,
                    backlog_tokens: load.group.backlog_tokens,
                    running: load.group.running,
                    since_chosen: since(state.group_chosen),
                    // All ranks of a prefill group are busy, so only a rank's own time counts there.
                    load_penalty_percent: if role == Role::Prefill { 0 } else { group_percent },
                }),
                speeds,
            };
            let mut terms = inputs.terms();
            if has_stakes {
                let effect = Effect {
                    load: &load,
                    speeds: &speeds,
                    ahead_work: ahead,
                    work: terms.new_work,
                    new_tokens: terms.new_tokens,
                    first_token: terms.ttft(),
                    batch: &batch,
                    lengths: model.map(|model| &model.survival),
                    response: Some(&response).filter(|_| role != Role::Prefill),
                };
                let stakes = state.stakes(self.aim.class, slot, self.ledger);
                inputs.risk = self.aim.risk_of(&effect, &stakes);
                terms.risk_us = inputs.risk.cost_us(terms.ttft());
            }
            let reason = needs.ineligible_reason(now, state, &load);
            if request.may_split && reason.is_some_and(is_last_resort) {
                doubted.push((candidates.len(), role));
            }
            candidates.push(candidate(&state.facts, lacks_decoders, reason, inputs, terms));
        }
        complete_pairs(&mut candidates, &doubted);
        if let Some((keeper, previous)) = needs.keeper.zip(conversation) {
            move_if_cached(keeper, &previous, &mut candidates);
        }
        let in_groups = candidates
            .iter()
            .take_while(|_| self.ledger.has_groups())
            .filter(|c| c.inputs.group.is_some());
        let step_us = in_groups.map(|c| c.inputs.step_us).min();
        let bearable_pause =
            step_us.and_then(|step_us| self.aim.goal?.bearable_pause(&model?.survival, step_us.into()));
        let mut rated = Rated {
            bearable_pause,
            candidates,
            conversation,
            keeper: needs.keeper,
            output_tokens,
            aim: self.aim,
            is_probe: probed.is_some(),
            ..Rated::default()
        };
        // While a new prefix is being computed, requests wait for that, not for another copy.
        if !is_copied {
            self.caches.hot_prefixes.credit_replication(request, &mut rated);
        }
        if !cold {
            credit_comparison(now, fleet, self.ledger, request.pool, &mut rated.candidates);
        }
        rated
    }
}

/// The share of a worker's KV memory that its requests take once all of them run; 0 if that is unknown.
fn usage(capacity_tokens: u64, load: &Load) -> f64 {
    if capacity_tokens == 0 {
        return 0.0;
    }
    let reserved = load.running_tokens(capacity_tokens);
    ((reserved + load.own.prefill_tokens + load.others.prefill_tokens) as f64 / capacity_tokens as f64).min(1.0)
}

/// KV tokens of one running request, on average. Requests of other clients are assumed to be like those that run.
fn freed_tokens(facts: &WorkerFacts, load: &Load) -> u64 {
    let running = load.in_flight().saturating_sub(load.waiting());
    let used = facts.capacity_tokens * u64::from(load.kv_usage) / 1024;
    used.checked_div(u64::from(running)).unwrap_or(0)
}

/// Lets a role without an eligible worker use its last resorts, if no worker could serve the whole request (INV-10). `doubted` has
/// their positions and roles.
fn complete_pairs(candidates: &mut [Candidate], doubted: &[(usize, Role)]) {
    if doubted.is_empty() || (candidates.iter()).any(|c| c.ineligible_reason.is_none_or(is_last_resort)) {
        return;
    }
    let lacks_prefill = !candidates.iter().any(|c| c.prefill_leg);
    let lacks_decode = !candidates.iter().any(|c| c.decode_leg);
    for &(at, role) in doubted {
        candidates[at].prefill_leg = lacks_prefill && role == Role::Prefill;
        candidates[at].decode_leg = lacks_decode && role == Role::Decode;
    }
}

fn candidate(
    facts: &WorkerFacts,
    lacks_decoders: bool,
    reason: Option<IneligibleReason>,
    inputs: Inputs,
    terms: Terms,
) -> Candidate {
    let (serves_whole, _) = facts.parts(false, lacks_decoders);
    let eligible = reason.is_none();
    Candidate {
        worker: facts.worker,
        ineligible_reason: match reason {
            Some(reason) if serves_whole || !is_last_resort(reason) => Some(reason),
            None if serves_whole => None,
            Some(_) | None => Some(IneligibleReason::Role),
        },
        prefill_leg: eligible && facts.acting_role(lacks_decoders) == Role::Prefill,
        decode_leg: eligible && facts.role == Role::Decode,
        terms,
        inputs,
    }
}
