//! The questions that the router asks about every API.

/// What the router knows about one API. No field has a default, so that a further API answers each question.
pub(crate) struct Api {
    /// The paths, which are the same on the router and on engines.
    pub paths: &'static [&'static str],
    /// The label's value in metrics and spans.
    pub label: &'static str,
    /// The operation's name in OpenTelemetry's conventions.
    pub operation: Option<&'static str>,
    /// Whether a response has output tokens.
    pub generates: bool,
    /// Whether engines read members that the API doesn't define, such as `priority`. Otherwise some have headers for them.
    pub takes_extra_members: bool,
    /// Whether the engine keeps a response, under the id in the request's `request_id`.
    pub stores_responses: bool,
    pub prompt: Prompt,
    pub sampling: Sampling,
    pub stream: StreamFormat,
    pub model_name: ModelName,
    pub rank: Rank,
    /// Whether `kv_transfer_params` can name a peer from which the engine fetches blocks.
    pub takes_peer: bool,
    /// The members of the cheapest valid request as JSON text, without `model`.
    pub smallest_body: &'static str,
}

/// Where a body has its prompt.
#[derive(Clone, Copy)]
pub(crate) enum Prompt {
    /// In `messages`, as a chat template takes them.
    Chat,
    /// In a conversation that the engine first converts to a chat.
    Converted(Conversation),
    /// In the member `text`, unless the member `ids` or `embeddings` takes its place.
    Text {
        text: &'static str,
        ids: Option<&'static str>,
        embeddings: &'static str,
    },
    /// In this member, as token ids.
    Ids(&'static str),
    /// Routers don't read it, and route by load.
    Unread,
}

/// The formats that engines convert to chats. Each engine family has its own converters.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Conversation {
    /// Anthropic's messages.
    Messages,
    /// The items of OpenAI's Responses API.
    Responses,
}

impl Prompt {
    /// The format that engines convert, if any.
    pub(crate) fn conversation(self) -> Option<Conversation> {
        match self {
            Self::Converted(conversation) => Some(conversation),
            Self::Chat | Self::Text { .. } | Self::Ids(_) | Self::Unread => None,
        }
    }
}

impl Conversation {
    /// The member of a body that has the conversation.
    pub(crate) fn member(self) -> &'static str {
        match self {
            Self::Messages => "messages",
            Self::Responses => "input",
        }
    }
}

/// Where a body has its output limit and its number of choices.
#[derive(Clone, Copy)]
pub(crate) enum Sampling {
    /// The limit is `max_completion_tokens`, else `max_tokens`. The choices are in `n`, if the API has any.
    MaxTokens { has_choices: bool },
    /// The limit is this member, and there is one choice.
    Member(&'static str),
    /// Both are in the object `sampling_params`, as `limit` and `n`.
    Params { limit: &'static str },
}

/// The format of a stream's events.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum StreamFormat {
    /// OpenAI's chunks, which end with `[DONE]`.
    #[default]
    Chunks,
    /// The named and numbered events of OpenAI's `/v1/responses`.
    Responses,
    /// The named events of Anthropic's `/v1/messages`.
    Messages,
    /// Any other events.
    Unknown,
}

impl StreamFormat {
    /// Whether events have names. The responses of these APIs have no choices, and so no finish reasons.
    pub(crate) fn has_named_events(self) -> bool {
        match self {
            Self::Responses | Self::Messages => true,
            Self::Chunks | Self::Unknown => false,
        }
    }
}

/// The member that chooses the weights.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ModelName {
    /// `model` names the model or an adapter.
    Model,
    /// There is no `model`, and `lora_path` names an adapter.
    LoraPath,
    /// `model` names the model. Whether it can name an adapter depends on the engine's family.
    ByFamily,
}

/// How a request chooses an engine's data-parallel rank.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rank {
    Header,
    /// By the header, from the release that the dialect has in `rank_at_responses_since`.
    HeaderInNewerReleases,
    /// By members of the body, because engines ignore the header.
    Members,
}
