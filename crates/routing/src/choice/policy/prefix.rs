//! `prefix`: Amazon SageMaker's prefix-aware routing. Prompts with the same prefix go to one worker until it is busy.
//!
//! Workers are ranked by rendezvous hashing, so adding or removing a worker remaps only that worker's share of
//! prefixes. A request whose worker has `concurrency_threshold` requests in flight goes to the least loaded worker
//! instead.

use serde::{Deserialize, Serialize};

use super::{Policy, PolicyError, PolicyInput, Reason, Score, check_range};
use crate::RequestFacts;
use crate::seeded_random;

/// Default of `prefix_length`.
pub(super) const DEFAULT_PREFIX_LENGTH: u32 = 4_096;

/// Maximum `prefix_length`, as in SageMaker.
pub(super) const PREFIX_LENGTH_MAX: u32 = 65_536;

/// Estimated bytes of text per token, used if only block keys are known: typical for English and a large vocabulary.
const BYTES_PER_TOKEN: u32 = 4;

/// Added to the score of all workers but the one that the prefix maps to; greater than any number of requests.
const NO_AFFINITY: u64 = 1 << 32;

/// The `prefix` policy and its options.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Prefix {
    /// Bytes from the beginning of the prompt's text that make up the prefix.
    pub prefix_length: u32,
    /// Number of requests in flight on the prefix's worker at which further requests go to the least loaded worker.
    pub concurrency_threshold: u32,
}

impl Default for Prefix {
    fn default() -> Self {
        Self {
            prefix_length: DEFAULT_PREFIX_LENGTH,
            concurrency_threshold: 16,
        }
    }
}

/// Hash of the first available of: the request's affinity id, the first `prefix_length` bytes of the text, the block
/// key nearest to that length. 0 if all are missing.
pub(super) fn identity(request: &RequestFacts<'_>, prefix_length: u32, seed: u64) -> u64 {
    if !request.affinity.is_empty() {
        return seeded_random::hash_bytes(seed, request.affinity) | 1;
    }
    if !request.prefix.is_empty() {
        let end = request.prefix.len().min(prefix_length as usize);
        return seeded_random::hash_bytes(seed, &request.prefix[..end]) | 1;
    }
    let blocks = (prefix_length / (BYTES_PER_TOKEN * request.block_tokens.max(1))).max(1) as usize;
    request
        .keys
        .get(blocks.min(request.keys.len()).wrapping_sub(1))
        .map_or(0, |key| seeded_random::hash_pair(seed, key.0) | 1)
}

/// Position of the candidate that the request's prefix maps to.
pub(super) fn affine(input: &PolicyInput<'_>) -> Option<usize> {
    if input.identity == 0 {
        return None;
    }
    let rank = |at: &usize| seeded_random::hash_pair(input.identity, u64::from(input.candidates[*at].worker.0));
    (0..input.candidates.len()).min_by_key(rank)
}

impl Policy for Prefix {
    fn check_options(&self) -> Result<(), PolicyError> {
        // SageMaker's ranges of `PrefixLength` and `ConcurrencyThreshold`.
        check_range("prefix", "prefix_length", self.prefix_length, 1_024..=PREFIX_LENGTH_MAX)?;
        check_range("prefix", "concurrency_threshold", self.concurrency_threshold, 1..=1_024)
    }

    fn text_bytes(&self) -> u32 {
        self.prefix_length
    }

    fn identity(&self, request: &RequestFacts<'_>, seed: u64) -> u64 {
        identity(request, self.prefix_length, seed)
    }

    fn score(&self, input: &PolicyInput<'_>, scores: &mut [Score]) {
        for (score, candidate) in scores.iter_mut().zip(input.candidates) {
            *score = NO_AFFINITY + u64::from(candidate.inputs.in_flight);
        }
        if let Some(at) = affine(input)
            && input.candidates[at].inputs.in_flight < self.concurrency_threshold
        {
            scores[at] = 0;
        }
    }

    fn reason(&self, input: &PolicyInput<'_>, chosen: usize) -> Reason {
        match affine(input) {
            None => Reason::LeastLoad,
            Some(at) if input.candidates[at].inputs.in_flight >= self.concurrency_threshold => Reason::Overflow,
            Some(at) if at == chosen => Reason::Affinity,
            Some(_) => Reason::Overflow,
        }
    }
}
