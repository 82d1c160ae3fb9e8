//! Duration of a step: a fixed part, prefilled tokens with attention over their context, and decoding sequences.

pub use cairn_routing::Micros;
use serde::{Deserialize, Serialize};

use super::constants as c;

/// The costs of one engine, in seconds.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Timing {
    /// Per step: reading the weights, kernel launches, scheduling.
    pub step_base_s: f64,
    /// Per prefilled token.
    pub prefill_token_s: f64,
    /// Per pair of a prefilled token and a token of its context; makes prefill quadratic in the prompt length.
    pub prefill_pair_s: f64,
    /// Per decoding sequence and step.
    pub decode_sequence_s: f64,
    /// Per context token that a decoding sequence reads in a step.
    pub decode_context_s: f64,
    /// Per load from host memory.
    pub host_load_base_s: f64,
    /// Per token loaded from host memory.
    pub host_load_token_s: f64,
    /// Per transfer from another engine.
    pub transfer_base_s: f64,
    /// Per token transferred from another engine.
    pub transfer_token_s: f64,
    /// Per load from the shared store.
    #[serde(default = "shared_load_base_s")]
    pub shared_load_base_s: f64,
    /// Per token loaded from the shared store.
    #[serde(default = "shared_load_token_s")]
    pub shared_load_token_s: f64,
}

/// Default for saved costs without the shared-store fields: that of a 70B model.
const fn shared_load_base_s() -> f64 {
    c::SHARED_LOAD_BASE_S
}

const fn shared_load_token_s() -> f64 {
    c::LLAMA_70B_KV_BYTES / c::SHARED_BYTES_PER_S
}

impl Timing {
    /// Llama-3.1-8B on one H100; the default.
    #[must_use]
    pub const fn llama_8b_h100() -> Self {
        let flops = c::H100_FLOPS * c::PREFILL_EFFICIENCY;
        let bytes = c::H100_BYTES_PER_S * c::DECODE_EFFICIENCY;
        Self {
            step_base_s: c::STEP_OVERHEAD_S + 2.0 * c::LLAMA_8B_PARAMETERS / bytes,
            prefill_token_s: 2.0 * c::LLAMA_8B_PARAMETERS / flops,
            prefill_pair_s: 4.0 * c::LLAMA_8B_LAYERS_X_HIDDEN / flops,
            decode_sequence_s: c::PER_SEQUENCE_S,
            decode_context_s: c::LLAMA_8B_KV_BYTES / bytes,
            host_load_base_s: c::HOST_LOAD_BASE_S,
            host_load_token_s: c::LLAMA_8B_KV_BYTES / c::HOST_LINK_BYTES_PER_S,
            transfer_base_s: c::TRANSFER_BASE_S,
            transfer_token_s: c::LLAMA_8B_KV_BYTES / c::TRANSFER_BYTES_PER_S,
            shared_load_base_s: c::SHARED_LOAD_BASE_S,
            shared_load_token_s: c::LLAMA_8B_KV_BYTES / c::SHARED_BYTES_PER_S,
        }
    }

    /// A 70B model on eight GPUs, with the reference model's prefill costs.
    #[must_use]
    pub const fn llama_70b_8gpu() -> Self {
        let bytes = c::H100_BYTES_PER_S * c::DECODE_EFFICIENCY * c::REFERENCE_GPUS;
        Self {
            step_base_s: c::STEP_OVERHEAD_S + c::LLAMA_70B_WEIGHT_BYTES / bytes,
            prefill_token_s: c::REFERENCE_FLOPS_PER_TOKEN / c::REFERENCE_FLOPS,
            prefill_pair_s: c::REFERENCE_FLOPS_PER_PAIR / c::REFERENCE_FLOPS,
            decode_sequence_s: c::PER_SEQUENCE_S,
            decode_context_s: c::LLAMA_70B_KV_BYTES / bytes,
            host_load_base_s: c::HOST_LOAD_BASE_S,
            host_load_token_s: c::LLAMA_70B_KV_BYTES / c::HOST_LINK_BYTES_PER_S,
            transfer_base_s: c::TRANSFER_BASE_S,
            transfer_token_s: c::LLAMA_70B_KV_BYTES / c::TRANSFER_BYTES_PER_S,
            shared_load_base_s: shared_load_base_s(),
            shared_load_token_s: shared_load_token_s(),
        }
    }

    /// No step or load takes any time. For studying the cache alone.
    #[must_use]
    pub fn instant() -> Self {
        Self::default().faster(f64::INFINITY)
    }

    /// Returns the costs of an engine that does everything `speed` times as fast.
    #[must_use]
    pub fn faster(self, speed: f64) -> Self {
        Self {
            step_base_s: self.step_base_s / speed,
            prefill_token_s: self.prefill_token_s / speed,
            prefill_pair_s: self.prefill_pair_s / speed,
            decode_sequence_s: self.decode_sequence_s / speed,
            decode_context_s: self.decode_context_s / speed,
            host_load_base_s: self.host_load_base_s / speed,
            host_load_token_s: self.host_load_token_s / speed,
            transfer_base_s: self.transfer_base_s / speed,
            transfer_token_s: self.transfer_token_s / speed,
            shared_load_base_s: self.shared_load_base_s / speed,
            shared_load_token_s: self.shared_load_token_s / speed,
        }
    }

    /// Seconds that prefilling `tokens` tokens on top of `context` cached tokens adds to a step.
    #[must_use]
    pub fn prefill_s(&self, context: u64, tokens: u64) -> f64 {
        let (context, tokens) = (context as f64, tokens as f64);
        self.prefill_token_s * tokens + self.prefill_pair_s * tokens * (context + tokens / 2.0)
    }

    /// Seconds that decoding one sequence with `context` tokens adds to a step.
    #[must_use]
    pub fn decode_s(&self, context: u64) -> f64 {
        self.decode_sequence_s + self.decode_context_s * context as f64
    }

    /// Duration of loading `tokens` tokens from host memory.
    #[must_use]
    pub fn host_load(&self, tokens: u64) -> Micros {
        Micros::from_seconds(self.host_load_base_s + self.host_load_token_s * tokens as f64)
    }

    /// Duration of transferring `tokens` tokens from another engine.
    #[must_use]
    pub fn transfer(&self, tokens: u64) -> Micros {
        Micros::from_seconds(self.transfer_base_s + self.transfer_token_s * tokens as f64)
    }

    /// Duration of loading `tokens` tokens from the shared store.
    #[must_use]
    pub fn shared_load(&self, tokens: u64) -> Micros {
        Micros::from_seconds(self.shared_load_base_s + self.shared_load_token_s * tokens as f64)
    }
}

impl Default for Timing {
    fn default() -> Self {
        Self::llama_8b_h100()
    }
}
