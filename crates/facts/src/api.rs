//! The HTTP client that a caller brings, and what an engine's failures mean.

use serde_json::Value;

/// Sends `GET` requests to one engine.
pub trait Api: Sync {
    /// There is no complete response with status 200.
    type Error: std::fmt::Display + Send;

    /// Passes the body of the response to `take` as it arrives. The implementation limits the response's time and size.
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
    /// The cost of the route's response.
    pub effort: Effort,
}

/// The cost of a response, by which a client chooses time and size limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effort {
    /// The API server responds immediately, with a small body.
    Small,
    /// The API server responds immediately, but the body can have many MiB.
    Large,
    /// The engine answers between two scheduler steps, which can take many seconds.
    Scheduler,
    /// The first response takes long. Waiting isn't worthwhile, because the next reading gets a response at once.
    SlowAtFirst,
}

/// Why a reading failed. A later reading may succeed.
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

/// Whether a status says that the engine lacks a route: the version is too old, or the feature is disabled.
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

/// Whether the engine is busy or unavailable, so that the failure says nothing about the route. vLLM answers 503 while
/// changing ranks.
#[must_use]
pub fn is_unanswered<A: Api>(error: &ReadError<A::Error>) -> bool {
    matches!(error, ReadError::Request(error) if is_unavailable::<A>(error))
}

/// Like [`is_unanswered`], for the error of a request.
pub(crate) fn is_unavailable<A: Api>(error: &A::Error) -> bool {
    matches!(A::status(error), None | Some(502..=504))
}

/// A positive number.
pub(crate) fn count(value: &Value) -> Option<u32> {
    u32::try_from(value.as_u64()?).ok().filter(|count| *count > 0)
}
