//! Why an engine sent no response.

use cairn_routing::{ExchangeEnd, Observed};

/// A request that got no response.
#[derive(Debug)]
pub(crate) enum UpstreamError {
    /// The engine couldn't be reached; nothing was sent.
    Connect(String),
    /// The connection ended before the response.
    Broken(String),
    /// The router stopped waiting for an engine that makes no progress.
    Stalled,
}

impl UpstreamError {
    /// The cause, for logs.
    pub(crate) fn reason(&self) -> &str {
        match self {
            Self::Connect(reason) | Self::Broken(reason) => reason,
            Self::Stalled => "the engine makes no progress",
        }
    }

    /// The observations of the attempt.
    pub(crate) fn observed(&self) -> Observed {
        Observed::without_response(match self {
            Self::Connect(_) => ExchangeEnd::Unreachable,
            Self::Broken(_) => ExchangeEnd::Cut,
            Self::Stalled => ExchangeEnd::GivenUp,
        })
    }
}

/// An error and all its causes on one line.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        text.push_str(": ");
        text.push_str(&inner.to_string());
        cause = inner.source();
    }
    text
}
