//! `chwbl`: consistent hashing with bounded loads (Mirrokni, Thorup, Zadimoghaddam 2016), by rendezvous hashing.

use serde::{Deserialize, Serialize};

use super::prefix::PREFIX_LENGTH_MAX;
use super::{Policy, PolicyError, PolicyInput, Reason, Score, check_range, prefix};
use crate::RequestFacts;
use crate::seeded_random;

/// Bit that is set in the scores of workers at the load limit, so that all others win.
const AT_LIMIT: u64 = 1 << 63;

/// The `chwbl` policy and its options.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Chwbl {
    /// Requests in flight that a worker may have, in percent of the mean over all workers.
    pub load_percent: u32,
    /// Bytes from the beginning of the prompt's text that are hashed.
    pub prefix_length: u32,
}

impl Default for Chwbl {
    fn default() -> Self {
        Self {
            load_percent: 125,
            prefix_length: prefix::DEFAULT_PREFIX_LENGTH,
        }
    }
}

impl Chwbl {
    /// Requests that each worker may have, including the new request.
    fn load_limit(&self, input: &PolicyInput<'_>) -> u64 {
        let in_flight = input.candidates.iter().map(|c| u64::from(c.inputs.in_flight));
        let total = in_flight.sum::<u64>() + 1;
        (total * u64::from(self.load_percent)).div_ceil(100 * input.candidates.len() as u64)
    }
}

impl Policy for Chwbl {
    fn check_options(&self) -> Result<(), PolicyError> {
        check_range("chwbl", "load_percent", self.load_percent, 101..=1_000)?;
        check_range("chwbl", "prefix_length", self.prefix_length, 1..=PREFIX_LENGTH_MAX)
    }

    fn text_bytes(&self) -> u32 {
        self.prefix_length
    }

    fn identity(&self, request: &RequestFacts<'_>, seed: u64) -> u64 {
        prefix::identity(request, self.prefix_length, seed)
    }

    fn score(&self, input: &PolicyInput<'_>, scores: &mut [Score]) {
        let limit = self.load_limit(input);
        let identity = if input.identity == 0 {
            input.draw
        } else {
            input.identity
        };
        for (score, candidate) in scores.iter_mut().zip(input.candidates) {
            let load = u64::from(candidate.inputs.in_flight);
            let rank = seeded_random::hash_pair(identity, u64::from(candidate.worker.0)) >> 1;
            *score = if load < limit { rank } else { AT_LIMIT | rank };
        }
    }

    fn reason(&self, input: &PolicyInput<'_>, chosen: usize) -> Reason {
        match prefix::affine(input) {
            None => Reason::Random,
            Some(at) if at == chosen => Reason::Affinity,
            Some(_) => Reason::Overflow,
        }
    }
}
