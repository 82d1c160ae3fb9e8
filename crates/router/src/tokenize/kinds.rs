//! The kinds of prompts that engines may render differently.

use cairn_tokens::ChatRequest;

use crate::body::FullChat;
use crate::fleet::chat_rules::RuleSet;

/// Something in a prompt that a router could render differently than an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum Kind {
    /// Any text: depends on the tokenizer.
    Text = 0,
    /// Any chat: depends on the chat template too.
    Chat = 1,
    /// A chat with tools.
    Tools = 2,
    /// A chat with tools and `tool_choice`.
    ToolChoice = 3,
    /// A chat with documents.
    Documents = 4,
    /// A chat with `reasoning_effort` or other arguments for the template.
    Reasoning = 5,
    /// Any body of `/v1/messages`. Only compared with responses.
    Messages = 6,
    /// Any body of `/v1/responses`. Only compared with responses.
    Responses = 7,
}

impl Kind {
    /// All kinds.
    pub(crate) const ALL: [Self; 8] = [
        Self::Text,
        Self::Chat,
        Self::Tools,
        Self::ToolChoice,
        Self::Documents,
        Self::Reasoning,
        Self::Messages,
        Self::Responses,
    ];

    /// Name for operators.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Text => "text",
            Self::Chat => "chats",
            Self::Tools => "tools",
            Self::ToolChoice => "tool_choice",
            Self::Documents => "documents",
            Self::Reasoning => "reasoning options",
            Self::Messages => "/v1/messages",
            Self::Responses => "/v1/responses",
        }
    }
}

/// A set of kinds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Kinds(u8);

impl Kinds {
    /// The set without `kind` if `condition` is false.
    pub(crate) fn with(self, kind: Kind, condition: bool) -> Self {
        Self(self.0 | u8::from(condition) << kind as u8)
    }

    pub(crate) fn contains(self, kind: Kind) -> bool {
        self.0 & 1 << kind as u8 != 0
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Kind> {
        Kind::ALL.into_iter().filter(move |kind| self.contains(*kind))
    }

    /// The kinds of a chat with these fields.
    pub(super) fn of_chat(chat: &FullChat) -> Self {
        let set = |name: &str| !chat.option(name).is_null();
        let has_tools = chat.tools.as_ref().is_some_and(|tools| !tools.0.is_empty());
        let arguments = chat.option("chat_template_kwargs").as_object();
        let in_arguments = arguments.is_some_and(|arguments| arguments.contains_key("documents"));
        let has_arguments = arguments.is_some_and(|arguments| arguments.len() > usize::from(in_arguments));
        Self::default()
            .with(Kind::Text, true)
            .with(Kind::Chat, true)
            .with(Kind::Tools, has_tools)
            .with(
                Kind::ToolChoice,
                has_tools && set("tool_choice") && chat.option("tool_choice") != "auto",
            )
            .with(Kind::Documents, set("documents") || in_arguments)
            .with(
                Kind::Reasoning,
                set("reasoning_effort") || set("reasoning") || set("thinking") || has_arguments,
            )
    }
}

/// The request by the rules of each engine type, and without what is doubtful. The common prefix of all variants is the
/// certain part of the prompt.
pub(super) fn variants(request: ChatRequest<'_>, rules: RuleSet, doubtful: Kinds) -> Vec<ChatRequest<'_>> {
    let mut out = vec![request];
    for kind in doubtful.iter() {
        out.push(match kind {
            Kind::Text | Kind::Chat | Kind::Messages | Kind::Responses => continue,
            Kind::Tools | Kind::ToolChoice => ChatRequest {
                tools: None,
                tool_choice: None,
                ..request
            },
            Kind::Documents => ChatRequest {
                documents: None,
                chat_template_kwargs: None,
                ..request
            },
            Kind::Reasoning => ChatRequest {
                reasoning_effort: None,
                reasoning: None,
                thinking: None,
                chat_template_kwargs: None,
                ..request
            },
        });
    }
    out.iter()
        .flat_map(|variant| rules.iter().map(|rules| variant.with_rules(rules)))
        .collect()
}
