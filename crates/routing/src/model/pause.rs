//! The time for which a prefill pauses the responses of its engine (ADR 32).

use serde::{Deserialize, Serialize};

use super::speeds::time_us;
use crate::{Load, Speeds};

/// The prefill that a rank could do in parallel with the rest of its group, without making their steps longer or more.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Beside {
    /// Its most work.
    pub work: u32,
    /// Its most tokens.
    pub tokens: u32,
}

/// What a prefill costs the responses of a worker, or of its group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Pause {
    prefill_ns_per_token: u32,
    expert_ns_per_token: u32,
    beside: Beside,
}

impl Pause {
    pub(crate) fn new(speeds: &Speeds, beside: Beside) -> Self {
        Self {
            prefill_ns_per_token: speeds.prefill_ns_per_token,
            expert_ns_per_token: speeds.expert_ns_per_token,
            beside,
        }
    }

    pub(crate) fn at(speeds: &Speeds, load: &Load) -> Self {
        Self::new(speeds, load.beside(speeds))
    }

    /// The pause by so much prefill `work` for so many `tokens`: what it adds to the busiest rank, and its share of the experts.
    pub(crate) fn us(&self, work: u64, tokens: u64) -> u64 {
        let beside = match u64::from(self.beside.tokens) {
            0 => 0,
            most => (work.saturating_mul(most) / tokens.max(most)).min(self.beside.work.into()),
        };
        time_us(work - beside, self.prefill_ns_per_token).saturating_add(time_us(tokens, self.expert_ns_per_token))
    }

    /// No pause is longer than on either of two workers.
    pub(crate) fn least(self, other: &Self) -> Self {
        Self {
            prefill_ns_per_token: self.prefill_ns_per_token.min(other.prefill_ns_per_token),
            expert_ns_per_token: self.expert_ns_per_token.min(other.expert_ns_per_token),
            beside: Beside {
                work: self.beside.work.max(other.beside.work),
                tokens: self.beside.tokens.max(other.beside.tokens),
            },
        }
    }
}
