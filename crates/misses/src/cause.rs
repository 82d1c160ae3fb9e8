//! The causes of computed prompt tokens, and their words for operators.

/// Why an engine computed a prompt token.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Cause {
    /// No earlier request had the text.
    New,
    /// Another worker had the token cached.
    OtherWorker,
    /// An engine has computed the token before, and no cache has it any more.
    Evicted,
    /// The client changed its system prompt.
    SystemPrompt,
    /// The client added, removed or changed a tool.
    Tools,
    /// The client sent the same tools, but they or their keys had another order.
    ToolsOrder,
    /// The client changed or removed earlier messages.
    History,
    /// The salt, the adapter or an option of the chat template changed within a conversation.
    Settings,
    /// The client only appended, but the chat template or the engine rewrote earlier turns.
    Template,
    /// The router can't tell.
    Unknown,
}

impl Cause {
    /// The number of causes.
    pub const COUNT: usize = 10;
    /// All causes, in the order of reports. A cause's position is its value as `usize`.
    pub const ALL: [Self; Self::COUNT] = [
        Self::New,
        Self::OtherWorker,
        Self::Evicted,
        Self::SystemPrompt,
        Self::Tools,
        Self::ToolsOrder,
        Self::History,
        Self::Settings,
        Self::Template,
        Self::Unknown,
    ];

    /// The name in metrics, spans and JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::OtherWorker => "other_worker",
            Self::Evicted => "evicted",
            Self::SystemPrompt => "system_prompt",
            Self::Tools => "tools",
            Self::ToolsOrder => "tools_order",
            Self::History => "history",
            Self::Settings => "settings",
            Self::Template => "template",
            Self::Unknown => "unknown",
        }
    }

    /// Whether a changed prompt lost the tokens, so that no cache could have helped.
    #[must_use]
    pub fn is_change(self) -> bool {
        match self {
            Self::SystemPrompt | Self::Tools | Self::ToolsOrder | Self::History | Self::Settings | Self::Template => {
                true
            }
            Self::New | Self::OtherWorker | Self::Evicted | Self::Unknown => false,
        }
    }

    /// A short description.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::New => "new text",
            Self::OtherWorker => "another worker had it",
            Self::Evicted => "evicted",
            Self::SystemPrompt => "the client changed its system prompt",
            Self::Tools => "the client changed its tools",
            Self::ToolsOrder => "the client changed the order of its tools, or of their keys",
            Self::History => "the client changed earlier messages",
            Self::Settings => "the client changed its salt, adapter or template options",
            Self::Template => "the chat template or the engine changed the history",
            Self::Unknown => "unknown",
        }
    }

    /// What avoids the computation; empty if nothing does.
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self {
            Self::New | Self::Unknown => "",
            Self::OtherWorker => "nothing, or add a shared tier",
            Self::Evicted => "add a tier, or enlarge it",
            Self::SystemPrompt => "move timestamps, ids and retrieved text from the system prompt to the last message",
            Self::Tools => "send the same tools in every turn of a conversation",
            Self::ToolsOrder => "have the client and its gateway keep the order of the tools and of their JSON keys",
            Self::History => "only append to a conversation, or shorten it rarely and in large steps",
            Self::Settings => {
                "keep cache_salt, the adapter, chat_template_kwargs and reasoning_effort fixed within a conversation"
            }
            Self::Template => {
                "if the template drops earlier reasoning, set its option in chat_template_kwargs: preserve_thinking=true \
                 (Qwen3.6, Gemma 4), clear_thinking=false (GLM) or truncate_history_thinking=false (Nemotron 3), which can \
                 change responses; if the engine moves later instructions to the top, send them as user messages"
            }
        }
    }
}

/// The computed prompt tokens of one request, by cause.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Causes([u32; Cause::COUNT]);

impl Causes {
    /// All tokens have one cause.
    #[must_use]
    pub fn only(cause: Cause, tokens: u32) -> Self {
        let mut causes = Self::default();
        causes.add(cause, tokens);
        causes
    }

    /// The tokens with this cause.
    #[must_use]
    pub fn of(&self, cause: Cause) -> u32 {
        self.0[cause as usize]
    }

    /// All computed tokens.
    #[must_use]
    pub fn total(&self) -> u32 {
        self.0.iter().sum()
    }

    /// The causes that have tokens.
    pub fn iter(&self) -> impl Iterator<Item = (Cause, u32)> {
        Cause::ALL.into_iter().zip(self.0).filter(|(_, tokens)| *tokens > 0)
    }

    /// The cause with the most tokens, other than new text.
    #[must_use]
    pub fn largest_miss(&self) -> Option<(Cause, u32)> {
        let misses = self.iter().filter(|(cause, _)| *cause != Cause::New);
        misses.max_by_key(|(_, tokens)| *tokens)
    }

    /// The change that lost tokens. A request has at most one.
    #[must_use]
    pub fn change(&self) -> Option<(Cause, u32)> {
        self.iter().find(|(cause, _)| cause.is_change())
    }

    /// The causes of `total` tokens. They keep their proportions; without any, the cause is unknown.
    #[must_use]
    pub fn with_total(mut self, total: u32) -> Self {
        let own = self.total();
        if own == 0 {
            return Self::only(Cause::Unknown, total);
        }

        // Rounds the running sum, so that the parts add up.
        let mut sum = 0;
        let mut given = 0;
        for tokens in &mut self.0 {
            sum += u64::from(*tokens);
            *tokens = (sum * u64::from(total) / u64::from(own)) as u32 - given;
            given += *tokens;
        }
        self
    }

    pub(crate) fn add(&mut self, cause: Cause, tokens: u32) {
        self.0[cause as usize] += tokens;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_of_a_cause_is_its_value() {
        assert!(Cause::ALL.iter().enumerate().all(|(at, cause)| *cause as usize == at));
    }

    #[test]
    fn causes_follow_another_total() {
        let mut causes = Causes::only(Cause::New, 100);
        causes.add(Cause::Evicted, 200);
        let parts =
            |total| [Cause::New, Cause::Evicted, Cause::Unknown].map(|cause| causes.with_total(total).of(cause));
        assert_eq!(parts(300), [100, 200, 0]);
        assert_eq!(parts(600), [200, 400, 0]);
        assert_eq!(parts(100), [33, 67, 0]);
        assert_eq!(parts(0), [0, 0, 0]);
        assert_eq!(Causes::default().with_total(5).of(Cause::Unknown), 5);
    }
}
