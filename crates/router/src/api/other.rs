//! All paths whose bodies routers don't read.

use super::description::{Api, ModelName, Prompt, Rank, Sampling, StreamFormat};

pub(super) const API: Api = Api {
    // `routes` lists them.
    paths: &[],
    label: "other",
    operation: None,
    // Some do, but routers can't tell which.
    generates: false,
    takes_extra_members: true,
    stores_responses: false,
    prompt: Prompt::Unread,
    sampling: Sampling::MaxTokens { has_choices: false },
    stream: StreamFormat::Unknown,
    model_name: ModelName::ByFamily,
    rank: Rank::Header,
    takes_peer: false,
    // These paths have no common format.
    smallest_body: r#""input":"1""#,
};
