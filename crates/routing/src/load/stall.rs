//! The time for which a prefill pauses the responses of its engine (ADR 32).

use serde::{Deserialize, Serialize};

use crate::model::speeds::time_us;
use crate::{Load, Speeds};

/// The prefill that a rank could do in parallel with the rest of its group, without making their steps longer or more.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ParallelPrefill {
    /// Its most work.
    pub work: u32,
    /// Its most tokens.
    pub tokens: u32,
}

/// What a prefill costs the responses of a worker, or of its group.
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

    /// The stall by a prefill of `tokens` with this `work`: what it adds to the busiest rank, and its share of the experts.
    pub(crate) fn us(&self, work: u64, tokens: u64) -> u64 {
        let beside = match u64::from(self.beside.tokens) {
            0 => 0,
            most => (work.saturating_mul(most) / tokens.max(most)).min(self.beside.work.into()),
        };
        time_us(work - beside, self.prefill_ns_per_token).saturating_add(time_us(tokens, self.expert_ns_per_token))
    }
}
