//! Why an engine sent no response.

use cairn_routing::Failure;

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
    /// What happened, for logs.
    pub(crate) fn reason(&self) -> &str {
        match self {
            Self::Connect(reason) | Self::Broken(reason) => reason,
            Self::Stalled => "the engine makes no progress",
        }
    }

    /// What it means for routing.
    pub(crate) fn failure(&self) -> Failure {
        match self {
            Self::Connect(_) => Failure::Unreachable,
            Self::Broken(_) => Failure::Broken,
            Self::Stalled => Failure::Stalled,
        }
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
