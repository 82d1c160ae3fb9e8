//! OpenAI's embeddings.

use super::description::{Api, ModelName, Prompt, Rank, Sampling, StreamFormat};

pub(super) const API: Api = Api {
    paths: &["/v1/embeddings"],
    label: "embeddings",
    operation: Some("embeddings"),
    generates: false,
    takes_extra_members: true,
    stores_responses: false,
    prompt: Prompt::Unread,
    sampling: Sampling::MaxTokens { has_choices: false },
    stream: StreamFormat::Unknown,
    model_name: ModelName::Model,
    rank: Rank::Header,
    takes_peer: false,
    smallest_body: r#""input":"1""#,
};
