//! Anthropic's Messages API.

use super::description::{Api, Conversation, ModelName, Prompt, Rank, Sampling, StreamFormat};

pub(super) const API: Api = Api {
    paths: &["/v1/messages"],
    label: "messages",
    operation: Some("chat"),
    generates: true,
    // Anthropic's format has no such members, and engines drop what it doesn't define.
    takes_extra_members: false,
    stores_responses: false,
    prompt: Prompt::Converted(Conversation::Messages),
    sampling: Sampling::MaxTokens { has_choices: false },
    stream: StreamFormat::Messages,
    model_name: ModelName::Model,
    rank: Rank::Header,
    // vLLM has added that one member to the format.
    takes_peer: true,
    smallest_body: r#""messages":[{"role":"user","content":"1"}],"max_tokens":1"#,
};
