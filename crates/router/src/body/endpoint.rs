//! The endpoints of engines, and which endpoint a body is for.

use std::sync::LazyLock;

use http::Uri;

use super::scan::Member;

/// The endpoint that a request is for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash)]
pub(crate) enum Endpoint {
    /// `/v1/chat/completions`.
    Chat,
    /// `/v1/completions`.
    Completions,
    /// `/v1/responses`.
    Responses,
    /// `/v1/messages`, Anthropic's format.
    Messages,
    /// `/generate`, SGLang's own format.
    Generate,
    /// `/v1/embeddings`.
    Embeddings,
    /// `/inference/v1/generate`, vLLM's format for token ids, and SkyRL's variant.
    Tokens,
    /// Any other path. The body stays unread, except for the model's name.
    Other,
}

impl Endpoint {
    /// Endpoints with a fixed path.
    pub(crate) const NAMED: [Self; 7] = [
        Self::Chat,
        Self::Completions,
        Self::Responses,
        Self::Messages,
        Self::Generate,
        Self::Embeddings,
        Self::Tokens,
    ];

    /// The endpoint's path, the same on the router and on engines.
    pub(crate) fn path(self) -> &'static str {
        match self {
            Self::Chat => "/v1/chat/completions",
            Self::Completions => "/v1/completions",
            Self::Responses => "/v1/responses",
            Self::Messages => "/v1/messages",
            Self::Generate => "/generate",
            Self::Embeddings => "/v1/embeddings",
            Self::Tokens => "/inference/v1/generate",
            Self::Other => "/",
        }
    }

    /// The endpoint with this path.
    pub(crate) fn of_path(path: &str) -> Option<Self> {
        Self::NAMED
            .into_iter()
            .find(|endpoint| endpoint.path() == path)
            .or((path == "/skyrl/v1/generate").then_some(Self::Tokens))
    }

    /// The endpoint with this label.
    pub(crate) fn of_label(label: &str) -> Option<Self> {
        Self::NAMED.into_iter().find(|endpoint| endpoint.label() == label)
    }

    /// The endpoint's path as a URI; `None` for an endpoint with several paths.
    pub(crate) fn uri(self) -> Option<Uri> {
        static URIS: LazyLock<[Uri; 7]> = LazyLock::new(|| Endpoint::NAMED.map(|of| Uri::from_static(of.path())));
        URIS.get(self as usize).cloned()
    }

    /// Label value in metrics and spans.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Chat => "chat",
            Self::Completions => "completions",
            Self::Responses => "responses",
            Self::Messages => "messages",
            Self::Generate => "generate",
            Self::Embeddings => "embeddings",
            Self::Tokens => "tokens",
            Self::Other => "other",
        }
    }

    /// The endpoint that takes a body with these members. For `/invocations`, which accepts the bodies of all endpoints.
    pub(crate) fn by_members(members: &[Member<'_>]) -> Option<Self> {
        let has = |key: &&str| members.iter().any(|m| m.key == *key);
        if has(&"messages") {
            Some(Self::Chat)
        } else if has(&"prompt") || has(&"prompt_embeds") {
            Some(Self::Completions)
        } else if has(&"input") {
            Some(Self::Embeddings)
        } else {
            // Bodies of scoring, reranking and classification; the engine distinguishes them.
            let scored = ["text_1", "data_1", "queries", "query", "documents", "data"];
            scored.iter().any(has).then_some(Self::Other)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_named_endpoint_has_its_own_path() {
        for (position, endpoint) in Endpoint::NAMED.into_iter().enumerate() {
            assert_eq!(endpoint as usize, position);
            assert_eq!(Endpoint::of_path(endpoint.path()), Some(endpoint));
            assert_eq!(endpoint.uri().unwrap().path(), endpoint.path());
        }
        assert_eq!(Endpoint::Other.uri(), None);
    }
}
