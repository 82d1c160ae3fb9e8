//! Amounts that are easy to confuse. A request has one or more prompts, and each prompt has one or more choices.
//!
//! | unit | one for each | what it measures |
//! |---|---|---|
//! | [`Prefills`] | request that waits for its first token | the prefill queue of an engine, which computes all prompts of a request together |
//! | [`Sequences`] | choice of each prompt | slots, KV memory and the time of a step. Engines call these "requests" in their metrics |
//! | [`PromptTokens`] | token that a worker has to compute | KV memory, the number of steps, and the experts' time |
//! | [`Work`] | such token at zero context; later tokens count more | the time of a prefill |

use std::ops::Add;

use derive_more::{AddAssign, SubAssign};

/// Prompt tokens that a worker has to compute.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, AddAssign, SubAssign)]
pub struct PromptTokens(pub u64);

/// Prefill work, in tokens at zero context (see [`crate::Speeds::work`]). A long prompt has several times more work than tokens.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, AddAssign, SubAssign)]
pub struct Work(pub u64);

impl Work {
    /// What is left without `part`. Estimates of progress may exceed the whole.
    pub(crate) fn less(self, part: Self) -> Self {
        Self(self.0.saturating_sub(part.0))
    }
}

impl Add for Work {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(self.0 + other.0)
    }
}

impl Add for PromptTokens {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(self.0 + other.0)
    }
}

impl From<u32> for PromptTokens {
    fn from(tokens: u32) -> Self {
        Self(tokens.into())
    }
}

/// Some prefills in both units.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, AddAssign)]
pub(crate) struct PrefillSize {
    pub(crate) tokens: PromptTokens,
    pub(crate) work: Work,
}

impl PrefillSize {
    /// The size of `count / parts` such prefills.
    pub(crate) fn times(self, count: u64, parts: u64) -> Self {
        Self {
            tokens: PromptTokens(self.tokens.0 * count / parts),
            work: Work(self.work.0 * count / parts),
        }
    }
}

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
