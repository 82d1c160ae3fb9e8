//! The HTTP client that a caller brings, and what an engine's failures mean.

use serde_json::Value;

/// Sends `GET` requests to one engine.
pub trait Api: Sync {
    /// There is no complete response with status 200.
    type Error: std::fmt::Display + Send;

    /// Passes the body of the response to `take` as it arrives. The implementation limits its time and size.
    fn get(
        &self,
        route: Route,
        take: &mut (dyn FnMut(&[u8]) + Send),
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// The status of the response; `None` if there was none.
    fn status(error: &Self::Error) -> Option<u16>;
}

/// A route of an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Route {
    /// Path and query.
    pub path: &'static str,
    /// What its response takes.
    pub effort: Effort,
}

/// What a response takes. A client chooses its limits by that.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effort {
    /// The engine's server has it at hand.
    Small,
    /// The same, but it can have many MiB.
    Large,
    /// The engine answers between two scheduler steps, which can take many seconds.
    Scheduler,
    /// The first response takes long. It isn't worth waiting for, because the next reading gets it at once.
    SlowAtFirst,
}

/// Why a reading failed. A later one may succeed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError<E> {
    /// A request failed.
    #[error("{0}")]
    Request(E),
    /// A response can't be used.
    #[error("GET {path}: {fault}")]
    Invalid {
        /// Path of the request.
        path: &'static str,
        /// What is wrong.
        fault: String,
    },
}

/// Whether a status says that the engine lacks a route: it is an older version, or the feature is disabled.
#[must_use]
pub fn is_absent(status: u16) -> bool {
    matches!(status, 403 | 404 | 405 | 501)
}

impl Route {
    pub(crate) const fn new(path: &'static str, effort: Effort) -> Self {
        Self { path, effort }
    }

    pub(crate) async fn json<A: Api>(self, api: &A) -> Result<Value, ReadError<A::Error>> {
        let mut bytes = Vec::new();
        let sent = api.get(self, &mut |chunk| bytes.extend_from_slice(chunk)).await;
        sent.map_err(ReadError::Request)?;
        serde_json::from_slice(&bytes).map_err(|error| self.invalid(format!("the response is not valid JSON: {error}")))
    }

    /// For a route that not every engine has. Null if the engine answers with anything but the document.
    pub(crate) async fn optional_json<A: Api>(self, api: &A) -> Result<Value, ReadError<A::Error>> {
        match self.json(api).await {
            Err(error) if is_unanswered::<A>(&error) => Err(error),
            reply => Ok(reply.unwrap_or_default()),
        }
    }

    pub(crate) fn invalid<E>(self, fault: String) -> ReadError<E> {
        ReadError::Invalid { path: self.path, fault }
    }
}

pub(crate) fn lacks_route<A: Api>(error: &ReadError<A::Error>) -> bool {
    matches!(error, ReadError::Request(error) if A::status(error).is_some_and(is_absent))
}

/// Whether the engine is busy or away, so that the failure says nothing about the route. vLLM answers 503 while it changes its ranks.
pub(crate) fn is_unanswered<A: Api>(error: &ReadError<A::Error>) -> bool {
    matches!(error, ReadError::Request(error) if matches!(A::status(error), None | Some(502..=504)))
}
