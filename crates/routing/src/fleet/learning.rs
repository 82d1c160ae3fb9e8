//! Turns the ledger's measurements into observations for the model, and updates each worker's speeds.

use cairn_index::{Role, WorkerId};

use super::{Fleet, Pool, PoolModel, WorkerState};
use crate::ids::Slot;
use crate::load::ledger::{Ledger, PrefillPeriod, Progressed};
use crate::load::meter::Span;
use crate::model::loads::ExpectedLoad;
use crate::model::step::{Amounts, Sample};
use crate::{LoadReport, Micros, Speeds, Work};

/// After this number of observations, a role's model ignores times with work that the router didn't see, or that a trial's rival routed.
const BETTER_THAN_NOTHING: u32 = 64;
/// A role's first prompts count although they have waited in the engine. If an engine is far slower than the default speeds, all requests
/// without a stream wait there behind prefills, and nothing else would correct those speeds.
const FIRST_PROMPTS: u32 = 4;
/// The relative doubt about a time on a lent worker. A job's many equal requests would otherwise fit the model to their own length, and
/// the estimates for longer prompts could be several times too high.
const LENT_DOUBT: f64 = 0.5;
/// Prompts that a role's model needs before it can tell a load from the prefill after it.
const PROMPTS_BEFORE_LOADS: u32 = 4;
/// Error of any time that a router measures.
const CLOCK_NOISE_US: f64 = 2_000.0;
/// Longest stall of a DP group by other routers' short prompts, which can end before this router gets a frame.
const UNSEEN_PAUSE_US: f64 = 300_000.0;
/// The router only estimates in which step a prefill ran: the outputs of one step arrive in any order. Near a prefill, streams with
/// fewer steps would make prefills seem several times cheaper, or steps many times slower.
const STEPS_MIN: f64 = 4.0;
/// A running request counts as evidence of a slow worker after this multiple of the estimated time.
pub(crate) const OVERDUE_FACTOR: f64 = 3.0;

/// The work of a span's prefills, in tokens at zero context.
fn work_of(span: &Span, speeds: &Speeds) -> f64 {
    span.prefill_tokens + span.prefill_pairs / f64::from(speeds.attention_tokens)
}

/// The prefill work of a full step at the span's mean context length.
fn step_work(span: &Span, speeds: &Speeds) -> f64 {
    speeds.work(speeds.step_tokens, (span.context / span.sequences.max(1.0)) as u32) as f64
}

/// `doubtful_work` is prefill work that may belong to the time before or after the span.
fn sample_of(span: &Span, trips: f64, steps: f64, doubtful_work: f64, speeds: &Speeds) -> Sample {
    let took_us = span.took.0 as f64;
    let unseen_us = if span.had_unseen_work { took_us / 2.0 } else { 0.0 };
    let doubtful_work = doubtful_work.clamp(0.0, 2.0 * step_work(span, speeds));
    Sample {
        amounts: Amounts {
            trips,
            steps,
            prefill_tokens: span.prefill_tokens,
            prefill_pairs: span.prefill_pairs,
            sequences: steps * span.sequences,
            context: steps * span.context,
            expert_tokens: span.expert_tokens,
            expert_sequences: steps * span.expert_sequences,
            awaited_tokens: 0.0,
        },
        took_us,
        doubt_us: CLOCK_NOISE_US + unseen_us + doubtful_work * f64::from(speeds.prefill_ns_per_token) / 4e3,
    }
}

/// The observation of a response that has generated `output` tokens; `None` with too few steps.
fn response_sample(progressed: &Progressed, output: u32, speeds: &Speeds) -> Option<Sample> {
    let Progressed {
        span,
        demand,
        ahead_work,
        head: (head_age, Work(head_work)),
        ..
    } = *progressed;
    let later_steps = f64::from(output.saturating_sub(1));
    let is_near_prefill = span.prefill_tokens > 0.0 || span.expert_tokens > 0.0 || head_work > 0;
    if ahead_work.is_none() && is_near_prefill && later_steps < STEPS_MIN {
        return None;
    }
    let (trips, own_work, first_work) = match ahead_work {
        Some(ahead) => (1.0, demand.new_work.0 as f64, (demand.new_work + ahead).0 as f64),
        None => (0.0, 0.0, 0.0),
    };
    let first_tokens = first_work * f64::from(demand.new_tokens) / demand.new_work.0.max(1) as f64;
    let steps = later_steps + trips * (1.0 + speeds.steps_of(first_tokens));
    // Later prompts delay the response by at most one step for each token. Some engines have larger steps. In a group, the prompts of other
    // ranks also delay the steps of its prefill, and the one that it waits for.
    let delayed_steps = if span.expert_tokens > 0.0 {
        steps + trips
    } else {
        later_steps
    };
    let work = work_of(&span, speeds);
    let share = ((first_work + 2.0 * delayed_steps * step_work(&span, speeds)) / work.max(1.0)).min(1.0);
    let span = Span {
        prefill_tokens: span.prefill_tokens * share,
        prefill_pairs: span.prefill_pairs * share,
        expert_tokens: span.expert_tokens * share,
        sequences: span.sequences.max(later_steps.min(1.0)),
        context: span
            .context
            .max(later_steps.min(1.0) * f64::from(demand.context_tokens)),
        ..span
    };
    let mut sample = sample_of(&span, trips, steps, work * share - own_work, speeds);
    sample.amounts.awaited_tokens = first_tokens;
    // The span lacks the prompt that is being computed.
    sample.doubt_us += head_age.0.min(speeds.prefill_us(head_work)).min(span.took.0) as f64;
    (steps > 0.0).then_some(sample)
}

impl Fleet {
    pub(super) fn with_pool(&mut self, slot: Slot) -> Option<(&mut WorkerState, &mut Pool)> {
        let state = self.slots.get_mut(slot.at())?.as_mut()?;
        let pool = self.pools.get_mut(&state.facts.pool)?;
        Some((state, pool))
    }

    pub(crate) fn model(&self, pool: &str) -> Option<&PoolModel> {
        self.pools.get(pool).map(|pool| &pool.model)
    }

    /// The model of a worker's pool.
    pub(crate) fn model_of(&mut self, worker: WorkerId) -> Option<&mut PoolModel> {
        let (_, pool) = self.with_pool(self.slot(worker)?)?;
        Some(&mut pool.model)
    }

    /// Learns from prefills that were seen to end. `fetch_us` is the estimated time of the last prefill's fetch from
    /// another tier.
    pub(crate) fn observe_prefills(
        &mut self,
        now: Micros,
        slot: Slot,
        prefills: &PrefillPeriod,
        fetch_us: u64,
        ledger: &Ledger,
    ) {
        let Some(state) = self.get(slot) else { return };
        let span = &prefills.span;
        let speeds = &state.speeds;
        let further = f64::from(prefills.prompts.saturating_sub(1));
        // A prompt waits for half of a running step.
        let steps = 1.0 + span.sequences.min(1.0) / 2.0 + speeds.steps_of(span.prefill_tokens).max(further / 2.0);
        let doubtful_work = if prefills.has_open_ends {
            2.0 * work_of(span, speeds)
        } else {
            0.0
        };
        let mut sample = sample_of(span, 1.0, steps, doubtful_work, speeds);
        sample.amounts.awaited_tokens = span.prefill_tokens;
        sample.took_us -= (fetch_us as f64).min(sample.took_us / 2.0);
        sample.doubt_us += fetch_us as f64 + further * f64::from(speeds.step_us) / 2.0;
        self.observe(now, slot, sample, span, ledger);
    }

    /// Learns from the first token of a request that was `sent` with a load from a tier. Returns `false` if the time doesn't
    /// show the load's.
    pub(crate) fn observe_load(
        &mut self,
        now: Micros,
        slot: Slot,
        prefills: &PrefillPeriod,
        load: ExpectedLoad,
        sent: Micros,
        ledger: &Ledger,
    ) -> bool {
        if self.has_fixed_speeds || prefills.prompts > 1 || prefills.span.had_unseen_work {
            return false;
        }
        let Some((state, pool)) = self.with_pool(slot) else {
            return false;
        };
        if pool.model.role(state.facts.role).prompts < PROMPTS_BEFORE_LOADS {
            return false;
        }
        pool.model.loads.observe(load, now.since(sent).0);
        pool.model.has_news = true;
        let name = state.facts.pool.clone();
        self.update_speeds(now, &name, ledger);
        true
    }

    /// Whether a worker may still be computing many hidden prefills that the ledger counts as done: its steps are long, and the speeds
    /// are still the defaults.
    pub(crate) fn may_be_far_behind(&mut self, now: Micros, slot: Slot) -> bool {
        self.with_pool(slot).is_some_and(|(state, pool)| {
            state.progress.had_long_step(now) && pool.model.role(state.facts.role).prompts < FIRST_PROMPTS
        })
    }

    /// Learns from a complete response of `output` tokens.
    pub(crate) fn observe_response(
        &mut self,
        now: Micros,
        slot: Slot,
        progressed: &Progressed,
        output: u32,
        ledger: &Ledger,
    ) {
        let Some((state, pool)) = self.with_pool(slot) else {
            return;
        };
        if progressed.has_waited && pool.model.role(state.facts.role).prompts >= FIRST_PROMPTS {
            return self.observe_nothing(slot);
        }
        if let Some(sample) = response_sample(progressed, output, &state.speeds) {
            self.observe(now, slot, sample, &progressed.span, ledger);
        }
    }

    /// Records a running request as a slow observation if `output` tokens are long overdue. Returns whether the request
    /// was recorded.
    pub(crate) fn observe_overdue(
        &mut self,
        now: Micros,
        slot: Slot,
        progressed: &Progressed,
        output: u32,
        ledger: &Ledger,
    ) -> bool {
        if progressed.span.had_unseen_work || progressed.has_waited {
            return false;
        }
        let Some((state, pool)) = self.with_pool(slot) else {
            return false;
        };
        let model = pool.model.role(state.facts.role);
        let is_overdue = |sample: &Sample| {
            sample.took_us
                > OVERDUE_FACTOR * state.pace.factor * (model.steps.time_us(&sample.amounts) + sample.doubt_us)
        };
        let overdue = response_sample(progressed, output, &state.speeds).filter(is_overdue);
        if model.observations == 0 {
            return false;
        }
        let Some(sample) = overdue else {
            return false;
        };
        pool.model.has_news = true;
        self.observe_pace(now, slot, sample, ledger);
        true
    }

    /// Learns from an engine's report, which the ledger has already applied.
    pub(crate) fn observe_report(&mut self, now: Micros, slot: Slot, report: &LoadReport, ledger: &mut Ledger) {
        let Some((state, pool)) = self.with_pool(slot) else {
            return;
        };
        ledger.set_group_speeds(slot, &state.speeds);
        let worker = state.facts.worker;
        let before = state.counters.slots;
        let named = state.facts.max_num_seqs;
        if report.running > named.saturating_add(named / 16) {
            state.counters.exceeded_slots = named;
        }
        let reading = ledger.reading(now, slot);
        let capacity = state.facts.capacity_tokens;
        let window = state
            .counters
            .on_report(now.since(report.age), report, reading, capacity);
        if state.counters.slots != before {
            pool.model.role_mut(state.facts.role).slots = state.counters.slots;
        }
        // A window is too short to tell whether a prefill was inside. So only pure decoding counts.
        let is_pure = |span: &Span| {
            let load = ledger.load(now, slot);
            span.prefill_tokens < 1.0
                && (span.was_held_up || load.waiting() == 0)
                && load.group.waiting <= load.waiting()
        };
        if let Some((span, steps)) = window.filter(|(span, _)| is_pure(span)) {
            let sample = sample_of(&span, 0.0, steps, 0.0, &state.speeds);
            self.observe(now, slot, sample, &span, ledger);
        }
        self.update_slots(worker, ledger);
        self.sample_use(now, slot, ledger);
    }

    /// Sets a worker's sequence slots: the declared number, else the inferred number, else the role's number unless the
    /// worker has run more sequences.
    pub(crate) fn update_slots(&mut self, worker: WorkerId, ledger: &mut Ledger) {
        let Some(slot) = self.slot(worker) else { return };
        let Some((state, pool)) = self.with_pool(slot) else {
            return;
        };
        // Requests without decode steps wait for prefills, not for slots, however few requests run at once.
        let has_later_steps = pool.model.lengths.running().is_none_or(|tokens| tokens >= 2.0);
        let learns = has_later_steps && state.facts.role != Role::Prefill;
        let named = state.facts.max_num_seqs;
        let of_role = pool.model.role(state.facts.role).slots;
        let sources = [
            (named, named != state.counters.exceeded_slots),
            (state.counters.slots, learns),
            (of_role, learns && state.counters.peak <= of_role),
        ];
        let known = sources.into_iter().find(|&(slots, is_valid)| is_valid && slots > 0);
        state.slots = known.map_or(0, |(slots, _)| slots);
        ledger.set_slots(slot, state.slots);
    }

    /// Records that a time on a worker couldn't be measured.
    pub(crate) fn observe_nothing(&mut self, slot: Slot) {
        if let Some((state, pool)) = self.with_pool(slot) {
            pool.model.has_news |= state.pace.on_unmeasured();
        }
    }

    fn observe(&mut self, now: Micros, slot: Slot, sample: Sample, span: &Span, ledger: &Ledger) {
        if span.had_unseen_work {
            self.observe_nothing(slot);
        }
        let has_fixed_speeds = self.has_fixed_speeds;
        let Some((state, pool)) = self.with_pool(slot) else {
            return;
        };
        if has_fixed_speeds {
            // The time of a usual response still follows the response lengths and the load.
            pool.model.has_news = true;
            return;
        }
        let model = &mut pool.model;
        let factor = state.pace.factor;
        let is_doubtful = span.had_unseen_work || pool.trial.is_rival;
        if is_doubtful && model.role(state.facts.role).observations >= BETTER_THAN_NOTHING {
            return;
        }
        let is_lent = pool.loans.is_exclusive() && state.kept.is_none();
        let of_role = Sample {
            took_us: sample.took_us / factor,
            doubt_us: (sample.doubt_us + f64::from(is_lent) * LENT_DOUBT * sample.took_us) / factor,
            ..sample
        };
        model.observe(now, state.facts.role, &of_role);
        let due = model.is_due(now).then(|| state.facts.pool.clone());
        if !span.had_unseen_work {
            self.observe_pace(now, slot, sample, ledger);
        }
        if let Some(name) = due {
            self.update_speeds(now, &name, ledger);
        }
    }

    /// The ranks of a DP group share a pace, because the router can't tell which rank is the straggler.
    fn observe_pace(&mut self, now: Micros, slot: Slot, mut sample: Sample, ledger: &Ledger) {
        let Some((state, pool)) = self.with_pool(slot) else {
            return;
        };
        if state.facts.lockstep && pool.senders.others(now) > 0 {
            sample.doubt_us += UNSEEN_PAUSE_US;
        }
        let steps = &pool.model.role(state.facts.role).steps;
        if state.facts.lockstep && state.pace.repeats_surprise(now, &sample, steps) {
            return;
        }
        for rank in ledger.ranks(&slot) {
            if let Some(state) = self.get_mut(*rank) {
                state.pace.observe(now, sample);
            }
        }
    }

    /// Updates the speeds of a pool's workers, if there are new observations and an update is due.
    pub(crate) fn update_speeds(&mut self, now: Micros, name: &str, ledger: &Ledger) {
        if let Some(Pool { model, slots, .. }) = self.pools.get_mut(name).filter(|pool| pool.model.is_due(now)) {
            model.update(now, slots, &mut self.slots, ledger);
        }
    }
}
