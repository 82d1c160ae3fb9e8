//! Rates the candidates of a request: the cost and the eligibility of each worker in the pool.
//!
//! A new cost term begins here: [`Rater::inputs`] measures the input, and [`Inputs::terms`] computes the price.
//! `choice.rs` has all steps.

use std::ops::Range;

use cairn_index::{Role, WorkerId};

use super::cached::{Cached, IndexLookup};
use super::cost::{self, GroupInputs, Inputs, NEVER_CHOSEN};
use super::hand_over::move_if_cached;
use super::policy::Candidate;
use super::replication::credit_comparison;
use super::response_cost::{Costs, Response};
use super::risk::{Effect, RequestSlos};
use super::selection::is_last_resort;
use crate::cache::Caches;
use crate::cache::conversations::Prompt;
use crate::cache::hand_over::HandOvers;
use crate::cache::hot_prefixes::KnownPrefix;
use crate::fleet::suitability::{PoolHealth, Requirements};
use crate::fleet::{Fleet, PoolModel, WorkerState};
use crate::ids::Slot;
use crate::load::adapter_slots::Adapter;
use crate::load::batch::Batch;
use crate::load::ledger::{Backlog, Ledger};
use crate::model::paths::Paths;
use crate::model::speeds::time_us;
use crate::units::{PrefillSize, Sequences};
use crate::working_set::gate::Gate;
use crate::{IneligibleReason, Load, Micros, RequestFacts, ReuseByWorker, Risk, Speeds, Terms, WorkerFacts};

/// The rated candidates of a request, with facts found during the rating.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rated {
    /// Sorted by worker.
    pub(crate) candidates: Vec<Candidate>,
    /// The earlier prompt that the request continues.
    pub(crate) conversation: Option<Prompt>,
    /// The draining worker that holds the earlier prompt during a hand-over.
    pub(crate) keeper: Option<WorkerId>,
    /// The request's hot prefixes.
    pub(crate) known_prefixes: Vec<KnownPrefix>,
    /// Whether many conversations share the longest of these prefixes.
    pub(crate) is_shared: bool,
    /// Blocks that some worker can reuse; 0 if the prefix is still being computed for the first time.
    pub(crate) reusable_blocks: u32,
    /// Expected length of the response in tokens.
    pub(crate) output_tokens: u32,
    pub(crate) sequences: Sequences,
    /// See [`RequestFacts::read_tokens`].
    pub(crate) read_tokens: u32,
    /// See [`RequestFacts::guessed_tokens`].
    pub(crate) guessed_tokens: u32,
    pub(crate) slos: RequestSlos,
    /// See [`Requirements::borrowing_tokens`].
    pub(crate) borrowing_tokens: u32,
    /// Whether the decision ignores what was learned about transfer paths.
    pub(crate) is_probe: bool,
    /// Whether a TPOT SLO leaves the decode workers little room.
    pub(crate) lacks_decode_room: bool,
    /// Whether the selection has split the request only because a prefill worker is idle.
    pub(crate) spares_stalls: bool,
    /// The decode stall that the response can make up for in a DP group; `None` if no stall matters.
    pub(crate) bearable_stall: Option<Micros>,
}

/// Everything that a rating reads, except for the caches.
#[derive(Clone)]
pub(crate) struct RatingInput<'a> {
    pub(crate) now: Micros,
    pub(crate) request: &'a RequestFacts<'a>,
    /// The workers to rate, sorted by id, and the health of their pools.
    pub(crate) slots: &'a [Slot],
    pub(crate) health: PoolHealth,
    pub(crate) slos: RequestSlos,
    pub(crate) borrowing_tokens: u32,
    pub(crate) fleet: &'a Fleet,
    pub(crate) ledger: &'a Ledger,
    pub(crate) hand_overs: &'a HandOvers,
    /// The number of this decision.
    pub(crate) ordinal: u64,
    /// The seats of the workers that this router prefers.
    pub(crate) share: Range<f64>,
    /// The tokens that a worker has cached, by the index.
    pub(crate) reuse: &'a dyn ReuseByWorker,
    /// The number and the prefills of the queued requests that reserve a worker against a priority class.
    pub(crate) queued_ahead: &'a dyn Fn(WorkerId, i32) -> (u32, PrefillSize),
}

/// Rates each worker of the input. `caches` must have looked the request up.
pub(crate) fn rate(input: RatingInput<'_>, caches: &Caches) -> Rated {
    let RatingInput {
        now,
        request,
        fleet,
        ledger,
        reuse,
        slots,
        ..
    } = input;
    let rater = Rater::new(input, slots, Cached::new(IndexLookup { request, fleet, reuse }, caches));
    let is_cold_burst = rater.is_cold_burst;
    let mut rated = rater.rate_all(slots);
    // While a new prefix is being computed, requests wait for that prefill, not for another copy.
    if !is_cold_burst && !rater.cached.is_being_copied(slots) {
        caches.hot_prefixes.credit_replication(request, &mut rated);
    }
    if !is_cold_burst {
        credit_comparison(now, fleet, ledger, request.pool, &mut rated.candidates);
    }
    rated
}

/// The part of a rating that is the same for all workers.
struct Rater<'a> {
    input: RatingInput<'a>,
    cached: Cached<'a>,
    model: Option<&'a PoolModel>,
    gate: Option<&'a Gate>,
    /// The transfer paths for which this request is a probe.
    probed: Option<&'a Paths>,
    adapter: Option<Adapter>,
    output_tokens: u32,
    response: Response,
    lacks_decoders: bool,
    /// The estimate for a prefill that no router has reserved.
    typical: PrefillSize,
    /// The prefills that other routers' queues hold for each prefill worker.
    others_ahead: PrefillSize,
    /// The longest hit in this router's share; `None` if the router is alone, or none of its workers is rated.
    own_hit: Option<u32>,
    has_fresh_report: bool,
    is_cold_burst: bool,
    /// Whether the request belongs on the workers that aren't lent.
    avoids_lent: bool,
    /// Whether any TPOT SLO can be at risk.
    has_tpot_risk: bool,
    /// The load penalties that follow from the utilization of the pool's workers and DP groups.
    load_penalty_percent: u32,
    group_penalty_percent: u32,
}

/// A worker's estimated state when the request arrives.
struct WorkerEstimate<'a> {
    slot: Slot,
    state: &'a WorkerState,
    role: Role,
    load: Load,
    speeds: Speeds,
    batch: Batch,
    costs: Costs,
    /// The number and the prefills of the queued requests that go there first.
    requests_ahead: u32,
    ahead: PrefillSize,
}

impl<'a> Rater<'a> {
    fn new(input: RatingInput<'a>, slots: &[Slot], cached: Cached<'a>) -> Self {
        let RatingInput {
            now,
            request,
            slos,
            fleet,
            ledger,
            ..
        } = input;
        let model = fleet.model(request.pool);
        let guess = request.expected_output;
        let lengths = model.map(|model| model.lengths_of(slos.is_background));
        let output_tokens = lengths.map_or(guess, |lengths| lengths.expected(request.max_output, guess));
        let is_cold_burst = cached.is_cold_burst(slots);
        let has_tpot_slos = slos.tpot_slo.is_some() || fleet.has_targets(slots, slos.class, ledger);
        let typical = fleet.typical_prefill(request.pool);
        let mut paths = request.pools().filter_map(|pool| fleet.paths(pool));
        Self {
            own_hit: own_hit(&input, &cached),
            cached,
            model,
            gate: fleet.gate(request.pool, slos.is_background),
            avoids_lent: !slos.is_background && fleet.is_exclusive(request.pool),
            probed: paths.find(|paths| request.may_split && paths.is_probe(now, request)),
            adapter: Adapter::named(request.adapter),
            output_tokens,
            response: Response {
                steps: output_tokens.saturating_sub(1).into(),
                context: request.prompt_tokens.saturating_add(output_tokens / 2),
                idle_step_us: model.map_or(0.0, |model| model.speeds.step_us.into()),
            },
            typical,
            others_ahead: queued_elsewhere(&input, typical),
            lacks_decoders: input.health.lacks_decoders,
            has_fresh_report: slots.iter().any(|slot| ledger.load(now, *slot).report_age.is_some()),
            is_cold_burst,
            has_tpot_risk: has_tpot_slos || fleet.expects_responses(request.pool),
            load_penalty_percent: cost::load_penalty_percent(
                fleet.utilization(request.pool),
                is_cold_burst,
                has_tpot_slos,
            ),
            group_penalty_percent: group_penalty_percent(&input, has_tpot_slos),
            input,
        }
    }

    fn rate_all(&self, slots: &[Slot]) -> Rated {
        let RatingInput {
            now, request, fleet, ..
        } = self.input;
        let conversation = self.cached.conversation;
        let keeper = conversation.and_then(|previous| self.input.hand_overs.keeper_of(now, &previous));
        let requirements = Requirements {
            keeper: keeper.filter(|keeper| fleet.by_id(*keeper).is_some_and(|state| state.facts.draining)),
            borrowing_tokens: self.input.borrowing_tokens,
            ..Requirements::of(fleet, request, self.input.health)
        };
        let mut candidates = Vec::with_capacity(slots.len());
        let mut doubted = Vec::new();
        for &slot in slots {
            let Some(state) = fleet.get(slot) else { continue };
            let worker = self.estimate(slot, state);
            let mut inputs = self.inputs(&worker);
            if state.facts.stages > 1 {
                overlap_prefills(&mut inputs, state.facts.stages);
            }
            let mut terms = inputs.terms();
            if self.has_tpot_risk {
                inputs.risk = self.risk(&worker, &terms);
                terms.risk_us = inputs.risk.cost_us(terms.ttft());
            }
            let reason = requirements.ineligible_reason(now, state, &worker.load);
            if request.may_split && reason.is_some_and(is_last_resort) {
                doubted.push((candidates.len(), worker.role));
            }
            candidates.push(candidate(
                &state.facts,
                request,
                self.lacks_decoders,
                reason,
                inputs,
                terms,
            ));
        }
        complete_pairs(&mut candidates, &doubted);
        count_own_wait(&mut candidates, self.input.slos.waited);
        if let Some((keeper, previous)) = requirements.keeper.zip(conversation) {
            move_if_cached(keeper, &previous, &mut candidates);
        }
        Rated {
            bearable_stall: self.bearable_stall(&candidates),
            lacks_decode_room: (self.input.slos.tpot_slo).is_some_and(|slo| lacks_decode_room(slo.token, &candidates)),
            candidates,
            conversation,
            keeper: requirements.keeper,
            output_tokens: self.output_tokens,
            sequences: request.sequences(),
            read_tokens: request.read_tokens(),
            guessed_tokens: request.guessed_tokens(),
            slos: self.input.slos,
            borrowing_tokens: self.input.borrowing_tokens,
            is_probe: self.probed.is_some(),
            ..Rated::default()
        }
    }

    #[inline]
    fn estimate(&self, slot: Slot, state: &'a WorkerState) -> WorkerEstimate<'a> {
        let RatingInput { now, ledger, slos, .. } = self.input;
        let load = ledger.active_load(now, slot, &state.adapter_slots);
        let role = state.facts.acting_role(self.lacks_decoders);
        // Only a request can show that a slow worker has recovered. So an idle slow worker counts as normal from time
        // to time.
        let factor = state.pace.factor * self.model.map_or(1.0, |model| model.role_slowdown(role));
        let is_probe = factor > 1.0 && load.in_flight() == 0 && state.pace.is_probe_due(now);
        let (mut speeds, slowdown) = match is_probe {
            true => (state.speeds.times(1.0 / factor), 1.0),
            false => (state.speeds, state.pace.slowdown),
        };
        if let Some(paths) = self.probed
            && role == Role::Decode
        {
            speeds = paths.probe_speeds(now, speeds);
        }
        let batch = state.batch(&speeds, &load, ledger.work_rate(now, slot));
        let capacity_tokens = state.facts.capacity_tokens;
        let usage = usage(capacity_tokens, &load);
        let costs = match role {
            Role::Both | Role::Decode => self.response.costs(&speeds, &batch, capacity_tokens, usage, slowdown),
            Role::Prefill | Role::Store => Costs::default(),
        };
        if let Some(usual) = self.model.and_then(|model| model.lengths.running()) {
            speeds.service_us = ((usual - 1.0) * costs.token_us) as u64;
        }
        let (requests_ahead, mut ahead) = (self.input.queued_ahead)(state.facts.worker, slos.class);
        if role == Role::Prefill && !load.group.exists() {
            ahead += self.others_ahead;
        }
        WorkerEstimate {
            slot,
            state,
            role,
            load,
            speeds,
            batch,
            costs,
            requests_ahead,
            ahead,
        }
    }

    #[inline]
    fn inputs(&self, worker: &WorkerEstimate<'_>) -> Inputs {
        let WorkerEstimate {
            slot,
            state,
            ref load,
            ref costs,
            ..
        } = *worker;
        let mut cached = self.cached.on(slot, state);
        let inferred_tokens = self.cached.inferred_tokens(state, cached);
        cached.shared += inferred_tokens;
        let freed_tokens = freed_tokens(&state.facts, load);
        let duplicates = self.cached.duplicate_tokens(slot);
        let mut unreserved = self.typical.times(load.unexplained_waiting.into(), 1);
        unreserved += worker.ahead;
        let load_penalty_percent = self.load_penalty_percent(worker, cached.gpu);
        let may_fetch = cached.tokens() > cached.gpu;
        let request = self.input.request;
        let new_tokens = (request.prompt_tokens - request.guessed_tokens()).saturating_sub(cached.gpu);
        let is_full = load.is_full(state.slots, state.facts.capacity_tokens, new_tokens);
        Inputs {
            prompt_tokens: self.input.request.prompt_tokens,
            expected_output: self.output_tokens,
            gpu_tokens: cached.gpu,
            cpu_tokens: cached.cpu,
            shared_tokens: cached.shared,
            inferred_tokens,
            peer_tokens: cached.peer,
            speculative_tokens: self.cached.in_flight_tokens(slot),
            trust: state.prediction_error.trust(),
            in_flight: load.in_flight() + worker.requests_ahead,
            waiting: load.prefills().0 + load.unexplained_waiting + worker.requests_ahead,
            queued_work: load.prefill_work().0.saturating_sub(duplicates) + unreserved.work.0,
            queued_tokens: load.prefill_tokens().0.saturating_sub(duplicates) + unreserved.tokens.0,
            done_tokens: u32::try_from(load.done_tokens(&state.speeds).0).unwrap_or(u32::MAX),
            head_done_us: load.head_done_us(&state.speeds),
            context_tokens: load.own.decode_tokens + load.others.decode_tokens,
            max_num_seqs: match state.slots {
                0 => 0,
                slots => slots.saturating_add(load.slow_uploads),
            },
            capacity_tokens: state.facts.capacity_tokens,
            kv_usage: load.kv_usage,
            freed_tokens,
            // Excludes the tokens that `queued_tokens` already counts for the same requests.
            unexplained_tokens: u64::from(load.unexplained_waiting)
                * freed_tokens.saturating_sub(self.typical.tokens.0),
            full_for_us: is_full.then(|| self.input.ledger.without_turnover(self.input.now, slot)),
            stale: self.has_fresh_report && load.report_age.is_none(),
            since_chosen: self.decisions_since(state.last_chosen),
            // Other clients' requests were prefills not long ago.
            recent_work: state.recent_work.get(self.input.now) as u64
                + u64::from(load.unexplained_running) * self.typical.work.0,
            load_penalty_percent,
            fetch_penalty_percent: if may_fetch {
                cost::fetch_penalty_percent(load_penalty_percent)
            } else {
                0
            },
            replication_credit_us: 0,
            adapter_slot_us: self.adapter.map_or(0, |adapter| {
                let loaded = state.facts.adapters.len();
                state.adapter_slots.cost_us(adapter, loaded, worker.speeds.service_us)
            }),
            slowdown_us: costs.slowdown_us,
            step_us: (worker.batch.step_us as u32).max(1),
            token_us: costs.token_us as u32,
            // A burst waits for the first copy of the prefix.
            batch_us: if self.is_cold_burst { 0 } else { costs.batch_us },
            pause_percent: costs.pause_percent,
            memory_ns_per_token: costs.memory_ns_per_token,
            // Evictions matter if conversations depend on the caches, and no store keeps the blocks.
            copies_cost: cached.peer > 0 && cached.shared == 0 && self.gate.is_some_and(Gate::has_valuable_caches),
            risk: self.input.slos.risk(),
            group: load.group.exists().then(|| self.group_inputs(worker, may_fetch)),
            speeds: worker.speeds,
        }
    }

    /// The pool's load penalty, plus the worker's own: for arriving requests, for evictions, while it is lent, and in another router's share.
    fn load_penalty_percent(&self, worker: &WorkerEstimate<'_>, cached_tokens: u32) -> u32 {
        let request = self.input.request;
        let speeds = &worker.speeds;
        let mut percent = self.load_penalty_percent;
        if request.may_split {
            let work = speeds.work(request.prompt_tokens.saturating_sub(cached_tokens), cached_tokens);
            let arriving = worker.state.recent_prefills.rate(self.input.now) * speeds.prefill_us(work) as f64;
            percent += cost::arrivals_penalty_percent(arriving);
        }
        percent += self.gate.map_or(0, |gate| {
            gate.eviction_percent(&worker.state.facts, self.input.fleet.has_tier(&worker.state.facts))
        });
        if self.avoids_lent && worker.state.kept.is_none() {
            percent = percent.saturating_add(cost::lent_penalty_percent(percent));
            if worker.load.group.exists() {
                percent = percent.saturating_add(cost::LENT_GROUP_PENALTY_PERCENT);
            }
        }
        let is_foreign = !worker.load.group.exists() && !self.input.share.contains(&worker.state.seat);
        if is_foreign && (self.own_hit).is_some_and(|own| self.cached.most_tokens(worker.slot, worker.state) <= own) {
            percent = percent.saturating_add(cost::foreign_penalty_percent(
                percent.saturating_add(worker.costs.pause_percent),
            ));
        }
        percent
    }

    fn group_inputs(&self, worker: &WorkerEstimate<'_>, may_fetch: bool) -> GroupInputs {
        let group = &worker.load.group;
        let step_us = || {
            let work = group.step_work.min(group.backlog_work);
            time_us(work.into(), worker.speeds.prefill_ns_per_token).saturating_add(worker.batch.step_us as u64)
        };
        GroupInputs {
            beside: worker.load.beside(&worker.speeds),
            backlog_work: group.backlog_work,
            step_work: group.step_work,
            backlog_tokens: group.backlog_tokens,
            running: group.running,
            since_chosen: self.decisions_since(worker.state.group_chosen),
            // All ranks of a prefill group are busy, so only a rank's own time counts there.
            load_penalty_percent: if worker.role == Role::Prefill {
                0
            } else {
                self.group_penalty_percent
            },
            fetch_step_us: match may_fetch {
                true => u32::try_from(step_us()).unwrap_or(u32::MAX),
                false => 0,
            },
        }
    }

    /// The SLOs that the request would put at risk on a worker with these `terms`.
    fn risk(&self, worker: &WorkerEstimate<'_>, terms: &Terms) -> Risk {
        let RatingInput { slos, ledger, .. } = self.input;
        let effect = Effect {
            load: &worker.load,
            speeds: &worker.speeds,
            ahead: worker.ahead,
            work: terms.new_work,
            new_tokens: terms.new_tokens,
            first_token: terms.ttft(),
            batch: &worker.batch,
            lengths: self.model.map(|model| model.lengths_of(slos.is_background)),
            response: (worker.role != Role::Prefill).then_some(&self.response),
        };
        slos.risk_of(&effect, &worker.state.slack_budget(slos.class, worker.slot, ledger))
    }

    /// The decode stall that the response can make up for on the fastest DP group.
    fn bearable_stall(&self, candidates: &[Candidate]) -> Option<Micros> {
        let tpot_slo = self.input.slos.tpot_slo?;
        if !self.input.ledger.has_groups() {
            return None;
        }
        let in_groups = candidates.iter().filter(|c| c.inputs.group.is_some());
        let step_us = in_groups.map(|c| c.inputs.step_us).min()?;
        tpot_slo.bearable_stall(self.model?.lengths_of(false), step_us.into())
    }

    fn decisions_since(&self, ordinal: Option<u64>) -> u32 {
        ordinal.map_or(NEVER_CHOSEN, |last| {
            self.input.ordinal.saturating_sub(last).min(u64::from(NEVER_CHOSEN - 1)) as u32
        })
    }
}

/// The load penalty of DP groups. Only running responses have slack to use up, so the higher penalty under TPOT SLOs counts for the share
/// of the decoding groups that have any. Otherwise, prompts with short responses would crowd into one group, and wait there for each other.
fn group_penalty_percent(input: &RatingInput<'_>, has_tpot_slos: bool) -> u32 {
    let utilization = input.fleet.group_utilization(input.request.pool);
    let least = cost::load_penalty_percent(utilization, false, false);
    if !has_tpot_slos || !input.ledger.has_groups() {
        return least;
    }
    let most = cost::load_penalty_percent(utilization, false, true);
    let decodes = |slot: &&Slot| (input.fleet.get(**slot)).is_some_and(|state| state.facts.role != Role::Prefill);
    let slots = input.slots.iter().filter(decodes);
    let groups = slots.map(|slot| input.ledger.load(input.now, *slot).group);
    let [ranks, decoding] = groups.fold([0, 0], |[ranks, decoding], group| {
        [
            ranks + u32::from(group.exists()),
            decoding + u32::from(group.running > 0),
        ]
    });
    least + (most - least) * decoding.min(ranks) / ranks.max(1)
}

fn own_hit(input: &RatingInput<'_>, cached: &Cached<'_>) -> Option<u32> {
    if input.fleet.other_routers(input.now, input.request.pool) == 0 {
        return None;
    }
    let workers = input
        .slots
        .iter()
        .filter_map(|slot| Some((*slot, input.fleet.get(*slot)?)));
    let own = workers.filter(|(_, state)| input.share.contains(&state.seat));
    own.map(|(slot, state)| cached.most_tokens(slot, state)).max()
}

/// Each router's scan reserves a prefill worker for one waiting request at a time. Without the other routers' reservations, prefill workers
/// would seem less busy than they are, and decode workers would compute too few prompts.
fn queued_elsewhere(input: &RatingInput<'_>, typical: PrefillSize) -> PrefillSize {
    let pool = input.request.pool;
    if !input.request.may_split {
        return PrefillSize::default();
    }
    let waiting = input.ledger.backlog(input.now, pool, Backlog::default()).all();
    let ahead = waiting.saturating_sub(input.fleet.waiting_below(pool, input.slos.class));
    let workers = input.fleet.used_workers(pool).max(1) as u64;
    typical.times(ahead.min(workers), workers)
}

/// Corrects the inputs of a pipeline, whose prefills overlap. A prompt waits only until earlier prompts have left the first
/// stage. But a prefill stalls the responses during all stages, and prefills that overlap share that stall. Prompts at even
/// intervals would stall every pipeline all the time. Behind more prompts than half of the stages, a prompt only prolongs the stall.
fn overlap_prefills(inputs: &mut Inputs, stages: u32) {
    inputs.queued_work /= u64::from(stages);
    let overlapping = if inputs.waiting <= stages / 2 {
        inputs.waiting + 1
    } else {
        1
    };
    inputs.pause_percent = inputs.pause_percent.saturating_mul(stages) / overlapping;
}

/// Whether every decode worker has used half of its KV memory, or a tenth of the time between an empty step and the TPOT `slo`.
fn lacks_decode_room(slo: Micros, candidates: &[Candidate]) -> bool {
    candidates.iter().filter(|c| c.decode_leg).all(|c| {
        let empty_us = u64::from(c.inputs.speeds.step_us);
        let used_us = u64::from(c.inputs.token_us).saturating_sub(empty_us);
        10 * used_us >= slo.0.saturating_sub(empty_us) || c.inputs.kv_usage >= 512
    })
}

/// The share of a worker's KV memory in use once all waiting requests run; 0 if the capacity is unknown.
fn usage(capacity_tokens: u64, load: &Load) -> f64 {
    if capacity_tokens == 0 {
        return 0.0;
    }
    let reserved = load.running_tokens(capacity_tokens);
    ((reserved + load.prefill_tokens().0) as f64 / capacity_tokens as f64).min(1.0)
}

/// KV tokens of one running request, on average. Requests of other clients are assumed to be of this size.
fn freed_tokens(facts: &WorkerFacts, load: &Load) -> u64 {
    let running = load.in_flight().saturating_sub(load.waiting());
    let used = facts.capacity_tokens * u64::from(load.kv_usage) / 1024;
    used.checked_div(u64::from(running)).unwrap_or(0)
}

/// Next to an idle worker, a request waits for a full one in the router. That wait counts too, because other requests may take all
/// that the full worker frees. So the request moves once it has waited for as long as the move costs.
fn count_own_wait(candidates: &mut [Candidate], waited: Micros) {
    if candidates.iter().any(Candidate::is_idle) {
        for c in candidates.iter_mut().filter(|c| c.inputs.full_for_us.is_some()) {
            c.inputs.full_for_us = c.inputs.full_for_us.max(Some(waited));
            c.terms = c.inputs.terms();
        }
    }
}

/// Lets a role without an eligible worker use last resorts, if no worker could serve the whole request (INV-10).
/// `doubted` has the positions and roles of the last resorts.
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
    request: &RequestFacts<'_>,
    lacks_decoders: bool,
    reason: Option<IneligibleReason>,
    inputs: Inputs,
    terms: Terms,
) -> Candidate {
    let serves_whole = facts.serves_alone(request, lacks_decoders);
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
