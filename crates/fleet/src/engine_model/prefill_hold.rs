//! The ranks of a DP group hold prefills back until several can share a step, after vLLM's `--enable-prefill-hold`.

use super::request::{Phase, Sequence};
use super::{EngineModel, Micros, Timing};

/// Longest time for which vLLM holds a chunk, in seconds.
const HOLD_S_MAX: f64 = 1.0;
/// Weight of a response's pause, relative to a prompt's wait.
const PAUSE_WEIGHT: f64 = 0.5;

/// The work available for a rank's next step.
#[derive(Default)]
pub(super) struct Pending {
    decodes: usize,
    prompts: usize,
    /// Tokens of the waiting prompts, up to the budget of a step.
    tokens: usize,
}

/// The state of a group's hold.
#[derive(Default)]
pub(super) struct PrefillHold {
    /// Start of the latest step, if that held prefills back.
    held_at: Option<Micros>,
    held_s: f64,
    /// Waiting time in seconds, summed over all prompts.
    waited_s: f64,
}

impl PrefillHold {
    /// Whether the next step holds prefills back. The hold lasts until the waiting has cost as much as the idle ranks
    /// of a prefill step would.
    pub(super) fn goes_on(&mut self, now: Micros, ranks: &[Pending], timing: &Timing) -> bool {
        let sum = |of: fn(&Pending) -> usize| ranks.iter().map(of).sum::<usize>() as f64;
        let most = ranks.iter().map(|rank| rank.tokens).max().unwrap_or(0) as f64;
        let idle_s = timing.prefill_token_s * (most - sum(|rank| rank.tokens) / ranks.len() as f64);
        let step_s = self.held_at.map_or(timing.step_base_s, |at| now.since(at).as_seconds());
        self.held_s += step_s;
        self.waited_s += step_s * sum(|rank| rank.prompts);
        let holds = self.held_s < HOLD_S_MAX
            && self.waited_s < PAUSE_WEIGHT * sum(|rank| rank.decodes) * idle_s
            && ranks.iter().all(|rank| rank.decodes > 0 || rank.tokens == 0);
        if holds {
            self.held_at = Some(now);
        } else {
            *self = Self::default();
        }
        holds
    }
}

impl EngineModel {
    pub(super) fn pending(&self, now: Micros) -> Pending {
        let (mut pending, budget) = (Pending::default(), self.config.max_batched_tokens as usize);
        let ids = self.running.iter().chain(&self.waiting);
        for sequence in ids.filter_map(|id| self.sequences.get(&id.0)) {
            if !sequence.needs_prefill() {
                pending.decodes += usize::from(sequence.phase == Phase::Running);
            } else if sequence.arrived <= now {
                pending.prompts += 1;
                if pending.tokens < budget {
                    pending.tokens = budget.min(pending.tokens + self.tokens_left(sequence));
                }
            }
        }
        pending
    }

    fn tokens_left(&self, sequence: &Sequence) -> usize {
        match sequence.phase {
            Phase::Waiting => sequence.len - self.gpu_hits(sequence) * self.config.block_size as usize,
            Phase::Fetching | Phase::LoadingHost(_) | Phase::LoadingRemote | Phase::Loaded | Phase::Running => {
                sequence.len - sequence.computed
            }
        }
    }
}
