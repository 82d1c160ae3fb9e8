//! SGLang's own format.

use super::description::{Api, ModelName, Prompt, Rank, Sampling, StreamFormat};

pub(super) const API: Api = Api {
    paths: &["/generate"],
    label: "generate",
    operation: Some("text_completion"),
    generates: true,
    takes_extra_members: true,
    stores_responses: false,
    prompt: Prompt::Text {
        text: "text",
        ids: Some("input_ids"),
        embeddings: "input_embeds",
    },
    sampling: Sampling::Params {
        limit: "max_new_tokens",
    },
    stream: StreamFormat::Unknown,
    model_name: ModelName::LoraPath,
    rank: Rank::Members,
    // Only vLLM fetches from a peer.
    takes_peer: false,
    smallest_body: r#""input_ids":[1],"sampling_params":{"max_new_tokens":1}"#,
};
