//! Duration of a step: a fixed part, prefilled tokens with attention over their context, and decoding sequences.

pub use cairn_routing::Micros;
use serde::{Deserialize, Serialize};

use super::constants as c;

/// Largest plausible costs in seconds: per step or load, per token, and per context token. Even an engine on a CPU is
/// faster.
const BASE_S_MAX: f64 = 60.0;
const TOKEN_S_MAX: f64 = 1.0;
const CONTEXT_S_MAX: f64 = 0.001;
/// A cost of about thirty years, in seconds. A simulation follows every second of a step, and would never finish such a
/// step.
const ENDLESS_S: f64 = 1e9;

/// The costs of one engine in seconds, and the numbers of ranks, stages and drafts.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Timing {
    /// Per step: reading the weights, kernel launches, scheduling.
    pub step_base_s: f64,
    /// Per prefilled token.
    pub prefill_token_s: f64,
    /// Per pair of a prefilled token and a token of its context; makes prefill quadratic in the prompt length.
    pub prefill_pair_s: f64,
    /// Tokens of a chunk whose attention just fills the GPU; 0 if attention takes the same time per pair in chunks of any size. See
    /// [`super::Chunks`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub attention_wave_tokens: u32,
    /// The most time of a step's prefilled tokens that passes while the weights are read. Tokens that take this time alone save half of it.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub prefill_overlap_s: f64,
    /// Per decoding sequence and step.
    pub decode_sequence_s: f64,
    /// Per context token that a decoding sequence reads in a step.
    pub decode_context_s: f64,
    /// Per load from host memory.
    #[serde(default = "host_load_base_s")]
    pub host_load_base_s: f64,
    /// Per token loaded from host memory.
    #[serde(default = "host_load_token_s")]
    pub host_load_token_s: f64,
    /// Per transfer from another engine.
    #[serde(default = "transfer_base_s")]
    pub transfer_base_s: f64,
    /// Per token transferred from another engine.
    #[serde(default = "transfer_token_s")]
    pub transfer_token_s: f64,
    /// Per load from the shared store.
    #[serde(default = "shared_load_base_s")]
    pub shared_load_base_s: f64,
    /// Per token loaded from the shared store.
    #[serde(default = "shared_load_token_s")]
    pub shared_load_token_s: f64,
    /// Per request: HTTP, and the messages between API server and scheduler. The GPU serves other requests meanwhile.
    #[serde(default)]
    pub request_base_s: f64,
    /// Per prompt token, cached or not: parsing and tokenization. The GPU serves other requests meanwhile.
    #[serde(default)]
    pub request_token_s: f64,
    /// 1 if the scheduler plans each batch when the step before begins; otherwise 0. Pipelines ignore the value.
    #[serde(default)]
    pub steps_ahead: u32,
    /// Per token of any rank in a step: the time of the experts, which all ranks share.
    #[serde(default)]
    pub expert_token_s: f64,
    /// Number of ranks in the DP group, each with a separate cache and batch. All costs but the base and the experts'
    /// are a rank's own.
    #[serde(default = "one")]
    pub ranks: u32,
    /// Number of pipeline stages. The costs cover all stages together.
    #[serde(default = "one")]
    pub stages: u32,
    /// Draft tokens that a step verifies for each decoding sequence. Each counts like a further sequence without context.
    #[serde(default)]
    pub drafts: u32,
    /// Tokens that a decoding sequence gains in a step, on average.
    #[serde(default = "one")]
    pub accepted: f64,
}

/// A value of a [`Timing`] that no engine can have.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field} is {value}; give {range}")]
pub struct InvalidTiming {
    /// Name of the field.
    pub field: &'static str,
    /// The given value.
    pub value: String,
    /// The accepted values, in words.
    pub range: String,
}

impl InvalidTiming {
    fn new(field: &'static str, value: f64, range: String) -> Self {
        let value = format!("{value:?}").trim_end_matches(".0").to_owned();
        Self { field, value, range }
    }

    fn of_cost((field, cost, most): (&'static str, f64, f64)) -> Self {
        Self::new(field, cost, format!("0 to {most} seconds"))
    }
}

fn one<T: From<u8>>() -> T {
    1.into()
}

/// Earlier releases reject the fields that they don't know, so those are written only if they matter.
fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

// Saved costs that omit loads and transfers default to the values of a 70B model.
const fn host_load_base_s() -> f64 {
    c::HOST_LOAD_BASE_S
}

const fn host_load_token_s() -> f64 {
    c::LLAMA_70B_KV_BYTES / c::HOST_LINK_BYTES_PER_S
}

const fn transfer_base_s() -> f64 {
    c::TRANSFER_BASE_S
}

const fn transfer_token_s() -> f64 {
    c::LLAMA_70B_KV_BYTES / c::TRANSFER_BYTES_PER_S
}

const fn shared_load_base_s() -> f64 {
    c::SHARED_LOAD_BASE_S
}

const fn shared_load_token_s() -> f64 {
    c::LLAMA_70B_KV_BYTES / c::SHARED_BYTES_PER_S
}

impl Timing {
    /// One rank with one stage and no drafts, for which nothing takes any time.
    pub const PLAIN: Self = Self {
        step_base_s: 0.0,
        prefill_token_s: 0.0,
        prefill_pair_s: 0.0,
        attention_wave_tokens: 0,
        prefill_overlap_s: 0.0,
        decode_sequence_s: 0.0,
        decode_context_s: 0.0,
        host_load_base_s: 0.0,
        host_load_token_s: 0.0,
        transfer_base_s: 0.0,
        transfer_token_s: 0.0,
        shared_load_base_s: 0.0,
        shared_load_token_s: 0.0,
        request_base_s: 0.0,
        request_token_s: 0.0,
        steps_ahead: 0,
        expert_token_s: 0.0,
        ranks: 1,
        stages: 1,
        drafts: 0,
        accepted: 1.0,
    };

    /// The steps of Llama-3.1-8B on one H100, from data sheets; the default.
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
            ..Self::PLAIN
        }
    }

    /// The steps of a 70B model on eight GPUs, with the reference model's prefill costs.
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
            ..Self::PLAIN
        }
    }

    /// No step or load takes any time. For studying the cache alone.
    #[must_use]
    pub fn instant() -> Self {
        Self::PLAIN
    }

    /// Returns the costs of an engine that does everything `speed` times as fast.
    #[must_use]
    pub fn faster(self, speed: f64) -> Self {
        Self {
            step_base_s: self.step_base_s / speed,
            prefill_token_s: self.prefill_token_s / speed,
            prefill_pair_s: self.prefill_pair_s / speed,
            prefill_overlap_s: self.prefill_overlap_s / speed,
            decode_sequence_s: self.decode_sequence_s / speed,
            decode_context_s: self.decode_context_s / speed,
            host_load_base_s: self.host_load_base_s / speed,
            host_load_token_s: self.host_load_token_s / speed,
            transfer_base_s: self.transfer_base_s / speed,
            transfer_token_s: self.transfer_token_s / speed,
            shared_load_base_s: self.shared_load_base_s / speed,
            shared_load_token_s: self.shared_load_token_s / speed,
            request_base_s: self.request_base_s / speed,
            request_token_s: self.request_token_s / speed,
            expert_token_s: self.expert_token_s / speed,
            ..self
        }
    }

    /// Checks that an engine can have this shape.
    pub fn validate(&self) -> Result<(), InvalidTiming> {
        let ranges = [
            ("ranks", self.ranks.into(), 1, c::RANKS_MAX, ""),
            ("stages", self.stages.into(), 1, c::STAGES_MAX, ""),
            ("drafts", self.drafts.into(), 0, c::DRAFTS_MAX, ""),
            (
                "accepted",
                self.accepted,
                1,
                self.drafts.saturating_add(1),
                ", or more drafts",
            ),
            ("expert_token_s", self.expert_token_s, 0, 1, " seconds"),
            ("prefill_overlap_s", self.prefill_overlap_s, 0, 3_600, " seconds"),
            ("request_base_s", self.request_base_s, 0, 3_600, " seconds"),
            ("request_token_s", self.request_token_s, 0, 1, " seconds"),
            ("steps_ahead", self.steps_ahead.into(), 0, 1, ""),
        ];
        for (field, value, low, high, rest) in ranges {
            if !(f64::from(low)..=f64::from(high)).contains(&value) {
                let range = match high == low {
                    true => format!("{low}{rest}"),
                    false => format!("{low} to {high}{rest}"),
                };
                return Err(InvalidTiming::new(field, value, range));
            }
        }
        Ok(())
    }

    /// The costs outside the plausible range. Such costs are still simulated, because saved files may have
    /// them.
    pub fn implausible(&self) -> impl Iterator<Item = InvalidTiming> {
        let loads = [
            ("host_load_base_s", self.host_load_base_s, BASE_S_MAX),
            ("host_load_token_s", self.host_load_token_s, TOKEN_S_MAX),
            ("transfer_base_s", self.transfer_base_s, BASE_S_MAX),
            ("transfer_token_s", self.transfer_token_s, TOKEN_S_MAX),
            ("shared_load_base_s", self.shared_load_base_s, BASE_S_MAX),
            ("shared_load_token_s", self.shared_load_token_s, TOKEN_S_MAX),
        ];
        let costs = self.step_costs().into_iter().chain(loads);
        costs
            .filter(|(_, cost, most)| !(0.0..=*most).contains(cost))
            .map(InvalidTiming::of_cost)
    }

    /// Checks that a simulation can reach the end of a step.
    pub fn check_steps_end(&self) -> Result<(), InvalidTiming> {
        let endless = self.step_costs().into_iter().find(|(_, cost, _)| *cost >= ENDLESS_S);
        endless.map(InvalidTiming::of_cost).map_or(Ok(()), Err)
    }

    /// The name, the value and the largest plausible value of each step cost.
    fn step_costs(&self) -> [(&'static str, f64, f64); 5] {
        [
            ("step_base_s", self.step_base_s, BASE_S_MAX),
            ("prefill_token_s", self.prefill_token_s, TOKEN_S_MAX),
            ("prefill_pair_s", self.prefill_pair_s, CONTEXT_S_MAX),
            ("decode_sequence_s", self.decode_sequence_s, TOKEN_S_MAX),
            ("decode_context_s", self.decode_context_s, CONTEXT_S_MAX),
        ]
    }

    /// Seconds that prefilling `tokens` tokens on top of `context` cached tokens adds to a step, before the correction of
    /// [`super::Chunks`].
    #[must_use]
    pub fn prefill_s(&self, context: u64, tokens: u64) -> f64 {
        let (context, tokens) = (context as f64, tokens as f64);
        self.prefill_token_s * tokens + self.prefill_pair_s * tokens * (context + tokens / 2.0)
    }

    /// Seconds that decoding one sequence with `context` tokens and its drafts adds to a rank's own time.
    #[must_use]
    pub fn decode_s(&self, context: u64) -> f64 {
        self.decode_sequence_s * f64::from(1 + self.drafts) + self.decode_context_s * context as f64
    }

    /// Time that a request with a prompt of `tokens` tokens takes to reach the scheduler.
    #[must_use]
    pub fn request(&self, tokens: u64) -> Micros {
        Micros::from_seconds(self.request_base_s + self.request_token_s * tokens as f64)
    }

    /// Whether a request can miss a batch that was planned ahead. That needs steps that take time.
    pub(super) fn schedules_ahead(&self) -> bool {
        self.steps_ahead > 0 && self.stages == 1 && self.step_base_s > 0.0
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
