//! OpenAI's chat completions.

use super::description::{Api, ModelName, Prompt, Rank, Sampling, StreamFormat};

pub(super) const API: Api = Api {
    paths: &["/v1/chat/completions"],
    label: "chat",
    operation: Some("chat"),
    generates: true,
    takes_extra_members: true,
    stores_responses: false,
    prompt: Prompt::Chat,
    sampling: Sampling::MaxTokens { has_choices: true },
    stream: StreamFormat::Chunks,
    model_name: ModelName::Model,
    rank: Rank::Header,
    takes_peer: true,
    smallest_body: r#""messages":[{"role":"user","content":"1"}],"max_tokens":1"#,
};
