//! Decode stalls: the time for which a prefill pauses an engine's responses (ADR 32).

use serde::{Deserialize, Serialize};

use crate::model::speeds::time_us;
use crate::{Load, Speeds};

/// The prefill that a rank could do in parallel with the rest of the DP group, without lengthening or adding steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ParallelPrefill {
    /// Maximum prefill work, in tokens at zero context.
    pub work: u32,
    /// Maximum number of prompt tokens.
    pub tokens: u32,
}

/// The stall that a prefill causes for the responses of a worker or DP group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct DecodeStall {
    prefill_ns_per_token: u32,
    expert_ns_per_token: u32,
    beside: ParallelPrefill,
}

impl DecodeStall {
    pub(crate) fn new(speeds: &Speeds, beside: ParallelPrefill) -> Self {
        Self {
            prefill_ns_per_token: speeds.prefill_ns_per_token,
            expert_ns_per_token: speeds.expert_ns_per_token,
            beside,
        }
    }

    pub(crate) fn at(speeds: &Speeds, load: &Load) -> Self {
        Self::new(speeds, load.beside(speeds))
    }

    /// The stall by a prefill of `tokens` with this `work`: the time added to the busiest rank, plus the experts' time.
    pub(crate) fn us(&self, work: u64, tokens: u64) -> u64 {
        let beside = match u64::from(self.beside.tokens) {
            0 => 0,
            most => (work.saturating_mul(most) / tokens.max(most)).min(self.beside.work.into()),
        };
        time_us(work - beside, self.prefill_ns_per_token).saturating_add(time_us(tokens, self.expert_ns_per_token))
    }

    /// Whether the prefills of other ranks outlast this one, so that it adds only the experts' time.
    pub(crate) fn is_hidden(&self, work: u64, tokens: u64) -> bool {
        work <= self.beside.work.into() && tokens <= self.beside.tokens.into()
    }
}
