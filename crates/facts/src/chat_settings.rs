//! The settings that change the prompt that an engine makes of a request.

use crate::salted_paths::ReleaseNumber;

/// What an engine reports about its chats. The default is an engine that reports nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChatSettings {
    /// The release whose rules the engine has, if known.
    pub release: Option<ReleaseNumber>,
    /// Whether the chat template takes system messages inside a conversation. SGLang reports that since 1.0.1.
    pub supports_inline_system: Option<bool>,
    /// Decides how earlier reasoning at `/v1/messages` reaches the template.
    pub reasoning_parser: ReasoningParser,
}

/// An engine's `--reasoning-parser`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum ReasoningParser {
    /// The engine doesn't say whether it has one.
    #[default]
    Unknown,
    /// The engine has none.
    Absent,
    /// The parser expects reasoning between `<think>` and `</think>`.
    ThinkTags,
    /// The parser expects other marks, or marks that Cairn doesn't know.
    Other,
}
