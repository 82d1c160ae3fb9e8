//! The speeds of a worker, and the derived times. Speeds are integers, for use in decision records.

use crate::Micros;
use serde::{Deserialize, Serialize};

/// Prompt tokens in one scheduler step, by the defaults of vLLM and SGLang on large GPUs.
pub(crate) const STEP_TOKENS: u32 = 8_192;

/// Speeds before anything was learned, for a 70B model on a node with eight GPUs. 1.4e11 FLOPs per token at 2e15 FLOPs
/// per second give 70 us, and attention adds 2.62e6 FLOPs for each token of context. 320 KB of KV per token are read at 20 GB/s
/// from CPU memory, 5 GB/s from shared storage and 25 GB/s from another node. A response takes about 10 s.
pub const DEFAULT_SPEEDS: Speeds = Speeds {
    prefill_start_us: 20_000,
    prefill_ns_per_token: 70_000,
    attention_tokens: 53_435,
    step_us: 16_000,
    step_tokens: STEP_TOKENS,
    sequence_ns: 80_000,
    context_ps: 30_000,
    expert_ns_per_token: 0,
    expert_ns_per_sequence: 0,
    cpu_ns_per_token: 16_000,
    is_cpu_measured: false,
    shared_ns_per_token: 64_000,
    is_shared_measured: false,
    transfer_start_us: 5_000,
    transfer_ns_per_token: 12_800,
    service_us: 10_000_000,
};

pub(crate) fn is_zero(value: &u32) -> bool {
    *value == 0
}

fn usual_step() -> u32 {
    STEP_TOKENS
}

fn is_usual_step(tokens: &u32) -> bool {
    *tokens == STEP_TOKENS
}

/// Speeds of one worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Speeds {
    /// Fixed time of each prefill: the round trip to the engine, and one step.
    pub prefill_start_us: u32,
    /// Prefill time per token at zero context. On a decode worker with small steps, the time includes the extra steps.
    pub prefill_ns_per_token: u32,
    /// Context length at which attention costs a prefill token as much as everything else.
    pub attention_tokens: u32,
    /// Fixed time of a scheduler step.
    pub step_us: u32,
    /// Most prompt tokens in a step. Only DP groups and pipelines have their reported size here, because their ranks and stages wait
    /// for each other's steps. For other workers, the learned costs make up for another size.
    #[serde(default = "usual_step", skip_serializing_if = "is_usual_step")]
    pub step_tokens: u32,
    /// Time that each decoding sequence adds to a step.
    pub sequence_ns: u32,
    /// Time that each context token of a decoding sequence adds to a step.
    pub context_ps: u32,
    /// Time that a prompt token of any rank adds to the step of its group; 0 outside groups. The times above are a rank's own.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub expert_ns_per_token: u32,
    /// Time that a decoding sequence of any rank adds to the step of its group; 0 outside groups.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub expert_ns_per_sequence: u32,
    /// Time per token fetched from CPU memory.
    pub cpu_ns_per_token: u32,
    /// Like `is_shared_measured`, for `cpu_ns_per_token`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cpu_measured: bool,
    /// Time per token fetched from shared storage.
    pub shared_ns_per_token: u32,
    /// Whether `shared_ns_per_token` was measured. It then holds even if computing would be faster, because engines load in any case.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_shared_measured: bool,
    /// Fixed time of a KV transfer from the prefill to the decode worker: one more HTTP request and the connector's handshake.
    pub transfer_start_us: u32,
    /// Time per token of a KV transfer between two workers.
    pub transfer_ns_per_token: u32,
    /// Time from the first to the last token of a typical response, at the worker's load.
    pub service_us: u64,
}

pub(crate) fn time_us(tokens: u64, ns_per_token: u32) -> u64 {
    tokens.saturating_mul(u64::from(ns_per_token)) / 1_000
}

/// The attention pairs of `new` tokens after `cached` tokens. Each new token pairs with every earlier token.
pub(crate) fn pairs(new: u32, cached: u32) -> u64 {
    u64::from(new).saturating_mul(u64::from(cached) + u64::from(new / 2))
}

impl Speeds {
    /// Prefill work of `new` tokens after `cached` tokens, in tokens at zero context. Attention makes the work grow
    /// with the context.
    #[must_use]
    pub fn work(&self, new: u32, cached: u32) -> u64 {
        u64::from(new).saturating_add(pairs(new, cached) / u64::from(self.attention_tokens.max(1)))
    }

    /// The number of full steps that `tokens` of prompts fill.
    pub(crate) fn steps_of(&self, tokens: f64) -> f64 {
        tokens / f64::from(self.step_tokens)
    }

    /// Time of a prefill of `work` on an idle worker.
    pub(crate) fn prefill_us(&self, work: u64) -> u64 {
        u64::from(self.prefill_start_us).saturating_add(time_us(work, self.prefill_ns_per_token))
    }

    /// The longest prompt without a cache hit whose tokens take at most `time`.
    pub(crate) fn tokens_within(&self, time: Micros) -> u32 {
        let per_token = f64::from(
            self.prefill_ns_per_token
                .saturating_add(self.expert_ns_per_token)
                .max(1),
        );
        let per_square = f64::from(self.prefill_ns_per_token) / (2.0 * f64::from(self.attention_tokens.max(1)));
        let time_ns = 1e3 * time.0 as f64;
        // The positive root of a quadratic equation.
        (2.0 * time_ns / (per_token + (per_token.powi(2) + 4.0 * per_square * time_ns).sqrt())) as u32
    }

    /// Time that decoding `sequences` with a total of `context` tokens add to a step.
    pub(crate) fn batch_us(&self, sequences: f64, context: f64) -> f64 {
        sequences * f64::from(self.sequence_ns) * 1e-3 + context * f64::from(self.context_ps) * 1e-6
    }

    /// Time that the decoding `sequences` of all ranks add to the step of a group.
    pub(crate) fn experts_us(&self, sequences: f64) -> f64 {
        sequences * f64::from(self.expert_ns_per_sequence) * 1e-3
    }

    /// Engine time for the `output` of a request. The `running` requests share the fixed time of each step.
    pub(crate) fn response_us(&self, prompt: u32, output: u32, running: u32) -> u64 {
        let context = prompt.saturating_add(output / 2);
        let step_us = f64::from(self.step_us) / f64::from(running.max(1)) + self.batch_us(1.0, context.into());
        (f64::from(output) * step_us) as u64
    }

    /// Time between two output tokens, if a step takes `step_us` without prefills, and prefills take `share` of the
    /// time. The prompts are assumed to have the length `context`.
    pub(crate) fn token_us(&self, step_us: f64, share: f64, context: u32) -> f64 {
        let with_full_steps =
            step_us + time_us(self.work(self.step_tokens, context / 2), self.prefill_ns_per_token) as f64;
        (step_us / (1.0 - share).max(1e-3)).min(with_full_steps)
    }

    /// Time of a KV transfer of `tokens`.
    pub(crate) fn transfer_us(&self, tokens: u32) -> u64 {
        u64::from(self.transfer_start_us) + time_us(u64::from(tokens), self.transfer_ns_per_token)
    }

    /// The speeds if each prompt token also waits `stepping_us` for further steps. Attention takes as long as before.
    pub(crate) fn with_stepping(self, stepping_us: f64) -> Self {
        let prefill_ns_per_token = self.prefill_ns_per_token.saturating_add((stepping_us * 1e3) as u32);
        let slower = f64::from(prefill_ns_per_token) / f64::from(self.prefill_ns_per_token);
        Self {
            prefill_ns_per_token,
            attention_tokens: (f64::from(self.attention_tokens) * slower) as u32,
            ..self
        }
    }

    /// The speeds of a worker that takes `factor` times as long.
    pub(crate) fn times(self, factor: f64) -> Self {
        let times = |value: u32| ((f64::from(value) * factor) as u32).max(1);
        Self {
            prefill_start_us: times(self.prefill_start_us),
            prefill_ns_per_token: times(self.prefill_ns_per_token),
            step_us: times(self.step_us),
            sequence_ns: times(self.sequence_ns),
            context_ps: times(self.context_ps),
            expert_ns_per_token: (f64::from(self.expert_ns_per_token) * factor) as u32,
            expert_ns_per_sequence: (f64::from(self.expert_ns_per_sequence) * factor) as u32,
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A model that has seen prompts of only one length can explain their time by attention alone.
    #[test]
    fn tokens_within_a_time_count_attention() {
        for (prefill_ns_per_token, attention_tokens) in [(70_000, 53_000), (3_000, 620)] {
            let speeds = Speeds {
                prefill_ns_per_token,
                attention_tokens,
                ..DEFAULT_SPEEDS
            };
            let tokens = speeds.tokens_within(Micros::from_ms(250));
            let taken_us = time_us(speeds.work(tokens, 0), prefill_ns_per_token);
            assert!((249_000..=250_000).contains(&taken_us), "{tokens}: {taken_us}");
        }
    }
}
