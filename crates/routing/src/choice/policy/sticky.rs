//! `sticky`: the least outstanding prefill work among workers that cache most of the prompt.
//!
//! Any other worker wins instead if its outstanding prefill is smaller by `tau_tokens`. A decode worker has no
//! prefills, so the tokens of its requests count.

use serde::{Deserialize, Serialize};

use super::{Leg, Policy, PolicyError, PolicyInput, Reason, Score, check_range};
use crate::choice::cost::sum;

/// The `sticky` policy and its options.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Sticky {
    /// Part of the prompt that a worker must have cached to be preferred, in percent.
    pub cached_percent: u32,
    /// How many more outstanding prefill tokens than the least busy worker a preferred worker may have.
    pub tau_tokens: u32,
}

impl Default for Sticky {
    fn default() -> Self {
        Self {
            cached_percent: 80,
            tau_tokens: 16_384,
        }
    }
}

impl Sticky {
    fn is_preferred(&self, input: &PolicyInput<'_>, at: usize) -> bool {
        let c = &input.candidates[at];
        let cached = u64::from(c.inputs.prompt_tokens - c.terms.new_tokens);
        // Engines always compute the last token, so a fully cached prompt has one token less in `cached`.
        (cached + 1) * 100 >= u64::from(c.inputs.prompt_tokens) * u64::from(self.cached_percent) && cached > 0
    }
}

impl Policy for Sticky {
    fn check_options(&self) -> Result<(), PolicyError> {
        check_range("sticky", "cached_percent", self.cached_percent, 1..=100)?;
        check_range("sticky", "tau_tokens", self.tau_tokens, 0..=1 << 30)
    }

    fn score(&self, input: &PolicyInput<'_>, scores: &mut [Score]) {
        for (at, (score, candidate)) in scores.iter_mut().zip(input.candidates).enumerate() {
            let penalty = if self.is_preferred(input, at) {
                0
            } else {
                u64::from(self.tau_tokens)
            };
            let context_tokens = match input.leg {
                Leg::Whole | Leg::Prefill => 0,
                Leg::Decode => candidate.inputs.context_tokens,
            };
            *score = sum([candidate.inputs.queued_tokens, context_tokens, penalty]);
        }
    }

    fn reason(&self, input: &PolicyInput<'_>, chosen: usize) -> Reason {
        if self.is_preferred(input, chosen) {
            Reason::LeastCostWithReuse
        } else {
            Reason::LeastLoad
        }
    }
}
