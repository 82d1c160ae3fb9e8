//! Prompts of random token ids, which no engine has cached.

use std::cell::Cell;
use std::ops::Range;
use std::time::SystemTime;

/// Token ids that are ordinary text in every common vocabulary.
pub const TOKEN_IDS: Range<u32> = 300..4_000;

/// Makes prompts. Equal seeds give equal prompts.
pub struct RandomPrompts(Cell<u64>);

impl RandomPrompts {
    /// Starts with a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Cell::new(seed))
    }

    /// A seed from the clock, so that no prompt shares a prefix with a prompt of an earlier run.
    #[must_use]
    pub fn seed() -> u64 {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        now.map_or(1, |time| time.as_nanos() as u64)
    }

    /// The next prompt, with this number of tokens.
    #[must_use]
    pub fn next(&self, tokens: u32) -> Vec<u32> {
        let width = TOKEN_IDS.end - TOKEN_IDS.start;
        let token = |_| {
            // Knuth's constants for MMIX. The upper bits are the most random.
            let state = self.0.get();
            let state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            self.0.set(state);
            TOKEN_IDS.start + (state >> 33) as u32 % width
        };
        (0..tokens).map(token).collect()
    }
}
