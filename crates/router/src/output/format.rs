//! The formats of streamed responses.

use crate::body::Endpoint;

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
    /// The format of an endpoint's streams.
    pub(crate) fn of(endpoint: Endpoint) -> Self {
        match endpoint {
            Endpoint::Chat | Endpoint::Completions => Self::Chunks,
            Endpoint::Responses => Self::Responses,
            Endpoint::Messages => Self::Messages,
            Endpoint::Generate | Endpoint::Tokens | Endpoint::Embeddings | Endpoint::Other => Self::Unknown,
        }
    }
}
