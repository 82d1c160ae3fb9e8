//! When steps begin and end: for one rank, for a DP group, and in a pipeline.
//!
//! The ranks of a DP group wait for each other in every expert layer. So a step takes a fixed time, plus the own time
//! of the busiest rank, plus the experts' time for the tokens of all ranks. A rank without work runs a dummy batch.
//!
//! A pipeline has up to one batch under way per stage. Each stage takes an equal part of a batch's time, and works on
//! one batch.

use super::constants::STEPS_PER_CALL_MAX;
use super::{EngineModel, InFlight, Micros, StepOutcome};

/// Like [`EngineModel::step`], for the ranks of a DP group. Returns the latest time for the next call; `None` if all
/// ranks are idle.
///
/// Each rank's results are added to `outcomes` at the rank's position. The shared costs come from the first rank's
/// configuration.
///
/// # Panics
/// If there is no rank.
pub fn step_together<R: AsMut<EngineModel>>(
    ranks: &mut [R],
    now: Micros,
    outcomes: &mut [StepOutcome],
) -> Option<Micros> {
    let mut ranks = Ranks(ranks);
    for _ in 0..STEPS_PER_CALL_MAX {
        if let Some(ends) = ranks.due_end() {
            if ends > now {
                return Some(ends);
            }
            ranks.complete(ends, outcomes);
        }
        // Only a pipeline still has a batch under way here.
        let ends = ranks.earliest(EngineModel::first_end);
        let start = earlier(ranks.earliest(EngineModel::next_start), ends)?;
        if start > now {
            return Some(start);
        }
        ranks.set_clock(start);
        if ends != Some(start) && !ranks.begin(start, outcomes) {
            let later = earlier(ranks.earliest(|rank| rank.next_change(start)), ends)?;
            if later > now {
                return Some(later);
            }
            ranks.set_clock(later);
        }
    }
    Some(now)
}

/// The earlier of two times, or the only one.
fn earlier(one: Option<Micros>, other: Option<Micros>) -> Option<Micros> {
    one.min(other).or(one).or(other)
}

struct Ranks<'a, R>(&'a mut [R]);

impl<R: AsMut<EngineModel>> Ranks<'_, R> {
    fn all(&mut self) -> impl Iterator<Item = &mut EngineModel> {
        self.0.iter_mut().map(AsMut::as_mut)
    }

    fn earliest(&mut self, time: impl Fn(&EngineModel) -> Option<Micros>) -> Option<Micros> {
        self.all().filter_map(|rank| time(rank)).min()
    }

    /// The end of the oldest batch, if no other batch can begin earlier.
    fn due_end(&mut self) -> Option<Micros> {
        self.earliest(|rank| {
            rank.first_end()
                .filter(|ends| !rank.has_free_stage() || *ends <= rank.clock)
        })
    }

    fn set_clock(&mut self, time: Micros) {
        self.all().for_each(|rank| rank.clock = rank.clock.max(time));
    }

    fn complete(&mut self, ends: Micros, outcomes: &mut [StepOutcome]) {
        for (rank, out) in self.all().zip(outcomes) {
            // A rank whose model was replaced has no part in the batches from before.
            if rank.first_end() == Some(ends) {
                rank.complete(out);
            }
            rank.clock = rank.clock.max(ends);
        }
    }

    /// Starts a step; returns `false` if no rank has anything to compute or publish.
    fn begin(&mut self, start: Micros, outcomes: &mut [StepOutcome]) -> bool {
        // If the batch that was planned ahead is empty, the scheduler plans again at once.
        let ahead = self.0[0].as_mut().planned_at.take();
        let has_begun = ahead.is_some_and(|at| self.begin_as_planned(at, start, outcomes))
            || self.begin_as_planned(start, start, outcomes);
        let first = self.0[0].as_mut();
        first.planned_at = (has_begun && first.config.timing.schedules_ahead()).then_some(start);
        has_begun
    }

    /// Like [`Self::begin`], with the requests that had reached the scheduler at `planned_at`.
    fn begin_as_planned(&mut self, planned_at: Micros, start: Micros, outcomes: &mut [StepOutcome]) -> bool {
        self.all().for_each(|rank| rank.receive(planned_at));
        let holds = self.0[0].as_mut().config.prefill_hold && self.holds_prefills(start);
        let timing = &self.0[0].as_mut().config.timing;
        let (base_s, expert_token_s) = (timing.step_base_s, timing.expert_token_s);
        let (mut own_s, mut tokens, mut slowdown, mut has_work) = (0f64, 0, 0f64, false);
        for (rank, out) in self.all().zip(outcomes) {
            slowdown = slowdown.max(rank.slowdown);
            if let Some(work) = rank.plan(start, holds, out) {
                (own_s, tokens, has_work) = (own_s.max(work.own_s), tokens + work.tokens, true);
            }
        }
        if has_work {
            let seconds = (base_s + own_s + expert_token_s * tokens as f64) * slowdown;
            let (ends, busy) = self.0[0].as_mut().pass_stages(start, seconds);
            self.all().for_each(|rank| rank.launch(ends, busy));
        }
        has_work
    }

    fn holds_prefills(&mut self, now: Micros) -> bool {
        let pending: Vec<_> = self.all().map(|rank| rank.pending(now)).collect();
        let first = self.0[0].as_mut();
        first.hold.goes_on(now, &pending, &first.config.timing)
    }
}

impl EngineModel {
    fn first_end(&self) -> Option<Micros> {
        self.in_flight.front().map(|step| step.ends)
    }

    /// Whether a further batch could begin.
    pub(super) fn has_free_stage(&self) -> bool {
        self.in_flight.len() < self.stages_free.len()
    }

    /// Books the stages for a batch. Returns when the batch leaves the last stage, and the time per stage.
    fn pass_stages(&mut self, start: Micros, seconds: f64) -> (Micros, Micros) {
        let each = Micros::from_seconds(seconds / self.stages_free.len() as f64);
        let ends = self.stages_free.iter_mut().fold(start, |at, free| {
            *free = at.max(*free).plus(each);
            *free
        });
        (ends, each)
    }

    /// Starts the planned batch, or a dummy batch if nothing is planned.
    fn launch(&mut self, ends: Micros, busy: Micros) {
        self.counters.busy_us += busy.0;
        let samples = self.planned.take();
        self.in_flight.push_back(InFlight { ends, samples });
    }
}
