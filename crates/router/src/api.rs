//! The APIs that routers read, as plain data. Each API has one file, which answers all questions of [`Api`].

mod chat;
mod completions;
mod description;
mod embeddings;
mod generate;
mod messages;
mod other;
mod responses;
pub(crate) mod routes;
mod tokens;

use http::Uri;
use strum::VariantArray;

pub(crate) use description::{Api, Conversation, ModelName, Prompt, Rank, Sampling, StreamFormat};

/// The endpoint that a request is for.
///
/// Code outside this module asks [`Self::api`], or has a `match` without `_`. So the compiler names each place that a
/// further API concerns. Only [`Self::Other`] may be compared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, VariantArray)]
pub(crate) enum Endpoint {
    Chat,
    Completions,
    Responses,
    Messages,
    Generate,
    Embeddings,
    Tokens,
    /// Any other path. The body stays unread, except for the model's name.
    Other,
}

impl Endpoint {
    pub(crate) const fn api(self) -> &'static Api {
        match self {
            Self::Chat => &chat::API,
            Self::Completions => &completions::API,
            Self::Responses => &responses::API,
            Self::Messages => &messages::API,
            Self::Generate => &generate::API,
            Self::Embeddings => &embeddings::API,
            Self::Tokens => &tokens::API,
            Self::Other => &other::API,
        }
    }

    /// All endpoints except [`Self::Other`].
    pub(crate) fn named() -> impl Iterator<Item = Self> {
        Self::VARIANTS
            .iter()
            .copied()
            .filter(|endpoint| *endpoint != Self::Other)
    }

    /// The endpoint with this path.
    pub(crate) fn of_path(path: &str) -> Option<Self> {
        Self::named().find(|endpoint| endpoint.api().paths.contains(&path))
    }

    /// The endpoint with this label.
    pub(crate) fn of_label(label: &str) -> Option<Self> {
        Self::named().find(|endpoint| endpoint.label() == label)
    }

    /// The endpoint's first path as a URI; `None` for [`Self::Other`].
    pub(crate) fn uri(self) -> Option<Uri> {
        self.api().paths.first().map(|path| Uri::from_static(path))
    }

    /// See [`Api::label`].
    pub(crate) fn label(self) -> &'static str {
        self.api().label
    }

    /// The endpoint that takes a body, given which keys the body has. For `/invocations`, which accepts the bodies of all
    /// endpoints.
    pub(crate) fn by_members(has: impl Fn(&str) -> bool) -> Option<Self> {
        if has("messages") {
            Some(Self::Chat)
        } else if has("prompt") || has("prompt_embeds") {
            Some(Self::Completions)
        } else if has("input") {
            Some(Self::Embeddings)
        } else {
            // Bodies of scoring, reranking and classification; the engine distinguishes them.
            let scored = ["text_1", "data_1", "queries", "query", "documents", "data"];
            scored.into_iter().any(has).then_some(Self::Other)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_named_endpoint_has_its_own_paths_and_label() {
        for endpoint in Endpoint::named() {
            let paths = endpoint.api().paths;
            assert!(paths.iter().all(|path| Endpoint::of_path(path) == Some(endpoint)));
            assert_eq!(endpoint.uri().unwrap().path(), paths[0]);
            assert_eq!(Endpoint::of_label(endpoint.label()), Some(endpoint));
        }
        assert_eq!(Endpoint::Other.uri(), None);
    }
}
