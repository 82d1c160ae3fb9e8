//! vLLM's format for token ids, and SkyRL's variant of it.

use super::description::{Api, ModelName, Prompt, Rank, Sampling, StreamFormat};

pub(super) const API: Api = Api {
    paths: &["/inference/v1/generate", "/skyrl/v1/generate"],
    label: "tokens",
    operation: Some("text_completion"),
    generates: true,
    takes_extra_members: true,
    stores_responses: false,
    prompt: Prompt::Ids("token_ids"),
    sampling: Sampling::Params { limit: "max_tokens" },
    stream: StreamFormat::Unknown,
    model_name: ModelName::Model,
    rank: Rank::Header,
    takes_peer: false,
    smallest_body: r#""token_ids":[1],"sampling_params":{"max_tokens":1}"#,
};
