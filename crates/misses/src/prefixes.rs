//! Remembers which prefixes engines have computed, by a few block keys of each prompt. That shows evictions for any kind of
//! prompt, such as token ids or a document that several questions share.

use cairn_blocks::BlockKey;

use crate::hash::join;

/// The table takes 4 MiB, and holds some 30,000 prompts of new text.
const SLOTS: usize = 1 << 20;
/// Number of sampled depths between a depth and its double. The last sample of a prefix covers at least 8/9 of it.
const SAMPLES_PER_DOUBLING: usize = 8;
/// Least distance of two samples, in tokens.
const STEP_TOKENS_MIN: u32 = 64;

/// The hash of a prefix, and its length in tokens.
pub(crate) type Sample = (u64, u32);

/// A direct-mapped table of the hashes of prefixes.
pub(crate) struct Prefixes {
    slots: Vec<u32>,
}

impl Default for Prefixes {
    fn default() -> Self {
        Self { slots: vec![0; SLOTS] }
    }
}

impl Prefixes {
    /// The length of the longest known prefix among the `samples`, in tokens.
    pub(crate) fn longest(&self, samples: &[Sample]) -> u32 {
        let is_known = |(hash, _): &&Sample| self.slots[*hash as usize % SLOTS] == (hash >> 32) as u32;
        samples.iter().rfind(is_known).map_or(0, |(_, tokens)| *tokens)
    }

    pub(crate) fn insert(&mut self, samples: &[Sample]) {
        for (hash, _) in samples {
            self.slots[*hash as usize % SLOTS] = (hash >> 32) as u32;
        }
    }
}

/// The least part of a computed prefix of `tokens` that its samples show.
pub(crate) fn covered_by_samples(tokens: u32) -> u32 {
    tokens - tokens / (SAMPLES_PER_DOUBLING as u32 + 1)
}

/// The samples of a prompt, from the last one within the `cached` tokens on. All prompts have theirs at the same depths.
pub(crate) fn samples(scope: u64, keys: &[BlockKey], block_tokens: u32, cached: u32) -> Vec<Sample> {
    let least = STEP_TOKENS_MIN.div_ceil(block_tokens).next_power_of_two() as usize;
    let step = |depth: usize| ((1 << depth.max(1).ilog2()) / SAMPLES_PER_DOUBLING).max(least);
    let cached = (cached / block_tokens) as usize;
    let mut depth = (cached - cached % step(cached)).max(least);
    let mut samples = Vec::with_capacity(SAMPLES_PER_DOUBLING);
    while let Some(key) = keys.get(depth - 1) {
        samples.push((join(scope, key.0), (depth as u32).saturating_mul(block_tokens)));
        depth += step(depth);
    }
    samples
}
