//! The times of a worker's steps at its present load.

use crate::Load;
use crate::model::speeds::Speeds;

/// The batch of a worker and its DP group, which determines the step time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Batch {
    /// Time of a step without prefills, with the requests that run now.
    pub(crate) step_us: f64,
    /// The batch size and the step time once the waiting requests run too.
    pub(crate) sequences: f64,
    pub(crate) later_step_us: f64,
    /// Recent share of the worker's time spent on prefills.
    pub(crate) prefill_share: f64,
    /// The later batch size over all ranks, and the time by which the busiest rank's batch outlasts this worker's.
    pub(crate) all_sequences: f64,
    hidden_us: f64,
}

impl Batch {
    /// `work_rate` is the worker's recent prefill work for each microsecond. `slots` and `capacity_tokens` are 0 if unknown.
    pub(crate) fn of(speeds: &Speeds, load: &Load, work_rate: f64, slots: u32, capacity_tokens: u64) -> Self {
        let running = f64::from(load.running());
        let all = f64::from(load.in_flight());
        let unexplained = f64::from(load.unexplained_running + load.unexplained_waiting);
        // Estimate the context of other clients' requests from the mean KV memory per running request.
        let typical = match unexplained > 0.0 {
            true => capacity_tokens as f64 * f64::from(load.kv_usage) / 1024.0 / running.max(1.0),
            false => 0.0,
        };
        let context = (load.own.context_tokens + load.others.context_tokens) as f64;
        let coming = (load.own.coming_tokens + load.others.coming_tokens) as f64;
        let assumed = f64::from(load.in_flight().saturating_sub(load.waiting()));
        let context_now = (context + f64::from(load.unexplained_running) * typical) * part(running, assumed);
        let fitting = running.max(1.0) * 1024.0 / f64::from(load.kv_usage.max(1));
        let sequences = all.min(fitting).min(if slots > 0 { slots.into() } else { all });
        let context_later = (context + coming + unexplained * typical) * part(sequences, all);
        let group = &load.group;
        let later_us = speeds.batch_us(sequences, context_later);
        let step_us = |own_us: f64, busiest_us: u32, all: u32| {
            f64::from(speeds.step_us) + own_us.max(busiest_us.into()) + speeds.experts_us(all.into())
        };
        Self {
            step_us: step_us(speeds.batch_us(running, context_now), group.batch_us, group.running),
            sequences,
            later_step_us: step_us(later_us, group.later_batch_us, group.in_flight),
            all_sequences: sequences.max(group.in_flight.into()),
            hidden_us: (f64::from(group.later_batch_us) - later_us).max(0.0),
            prefill_share: (work_rate * f64::from(speeds.prefill_ns_per_token) * 1e-3).min(1.0),
        }
    }

    /// Time that a further request with `context` tokens adds to each step.
    pub(crate) fn added_us(&self, speeds: &Speeds, context: u32) -> f64 {
        (speeds.batch_us(1.0, context.into()) - self.hidden_us).max(0.0) + speeds.experts_us(1.0)
    }

    /// The TPOT of a further request with `context` tokens.
    pub(crate) fn token_us(&self, speeds: &Speeds, context: u32) -> f64 {
        speeds.token_us(
            self.later_step_us + self.added_us(speeds, context),
            self.prefill_share,
            context,
        )
    }
}

/// `some` as a share of `all`, at most 1.
fn part(some: f64, all: f64) -> f64 {
    if some < all { some / all } else { 1.0 }
}
