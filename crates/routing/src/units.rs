//! Counts that are easy to confuse. A request has one or more prompts, and each prompt has one or more choices.
//!
//! | unit | one for each | what it measures |
//! |---|---|---|
//! | [`Prefills`] | request that waits for its first token | the prefill queue of an engine, which computes all prompts of a request together |
//! | [`Sequences`] | choice of each prompt | slots, KV memory and the time of a step. Engines call these "requests" in their metrics |

/// A number of waiting prefills.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Prefills(pub(crate) u32);

impl Prefills {
    pub(crate) const ONE: Self = Self(1);

    pub(crate) fn plus(self, other: Self) -> Self {
        Self(self.0 + other.0)
    }
}

/// The sequences that an engine generates for one request; at least 1.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Sequences(u32);

impl Sequences {
    pub(crate) const ONE: Self = Self(1);
    /// A client can name any number of choices, but no engine runs more sequences at once. The limit keeps all sums from overflowing.
    const MAX: u32 = 1_024;

    pub(crate) fn new(count: u32) -> Self {
        Self(count.clamp(1, Self::MAX))
    }

    pub(crate) fn get(self) -> u32 {
        self.0
    }
}

impl Default for Sequences {
    fn default() -> Self {
        Self::ONE
    }
}
