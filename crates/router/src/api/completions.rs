//! OpenAI's text completions.

use super::description::{Api, ModelName, Prompt, Rank, Sampling, StreamFormat};

pub(super) const API: Api = Api {
    paths: &["/v1/completions"],
    label: "completions",
    operation: Some("text_completion"),
    generates: true,
    takes_extra_members: true,
    stores_responses: false,
    // `prompt` may also have token ids.
    prompt: Prompt::Text {
        text: "prompt",
        ids: None,
        embeddings: "prompt_embeds",
    },
    sampling: Sampling::MaxTokens { has_choices: true },
    stream: StreamFormat::Chunks,
    model_name: ModelName::Model,
    rank: Rank::Header,
    takes_peer: true,
    smallest_body: r#""prompt":"1","max_tokens":1"#,
};
