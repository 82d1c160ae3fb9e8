//! OpenAI's Responses API.

use super::description::{Api, Conversation, ModelName, Prompt, Rank, Sampling, StreamFormat};

pub(super) const API: Api = Api {
    paths: &["/v1/responses"],
    label: "responses",
    operation: Some("chat"),
    generates: true,
    takes_extra_members: true,
    // A later request can read, cancel or continue the response.
    stores_responses: true,
    prompt: Prompt::Converted(Conversation::Responses),
    sampling: Sampling::Member("max_output_tokens"),
    stream: StreamFormat::Responses,
    model_name: ModelName::Model,
    rank: Rank::HeaderInNewerReleases,
    takes_peer: true,
    // `store` is true by default.
    smallest_body: r#""input":"1","max_output_tokens":1,"store":false"#,
};
