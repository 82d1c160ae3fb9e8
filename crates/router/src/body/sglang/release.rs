//! The releases of SGLang that changed how bodies are converted.

use cairn_facts::{ChatSettings, ReleaseNumber};
use cairn_tokens::SglangRelease;

/// The release of an engine. Each constant is the first release with a behaviour.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Release(ReleaseNumber);

impl Release {
    /// `/v1/messages` keeps earlier reasoning, and gives each tool's schema a type.
    pub(super) const EARLIER_REASONING: Self = Self([0, 5, 14]);
    /// `/v1/responses` passes the effort on.
    pub(super) const EFFORT: Self = Self([0, 5, 16]);
    /// References to tools in a tool's result get messages of their own.
    pub(super) const TOOL_REFERENCES: Self = Self([0, 5, 17]);
    /// Items of different phases are different answers.
    pub(super) const PHASES: Self = Self([0, 5, 20]);
    /// The oldest release in `tests/dialects`. Reasoning joins an answer of any phase, and `/v1/messages` passes `strict` on.
    pub(super) const V0_5_23: Self = Self([0, 5, 23]);
    /// The first release after 0.5.23 is 1.0.1, with many changes.
    pub(super) const V1: Self = Self([1, 0, 0]);

    /// An engine without a number counts as 0.5.23.
    pub(crate) fn of(settings: &ChatSettings) -> Self {
        settings.release.map_or(Self::V0_5_23, Self)
    }

    /// The rules by which this release renders the converted chat.
    pub(crate) fn chat_rules(self) -> SglangRelease {
        if self >= Self::V1 {
            SglangRelease::V1_0
        } else {
            SglangRelease::V0_5
        }
    }
}
