//! Classifies the outcome of an attempt from the engine's response, in the same way for every front end.

use crate::{Length, Micros};

/// The record of how an attempt ended, shared by fair queueing, the model and health tracking.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Outcome {
    pub(crate) at: Micros,
    pub(crate) ending: AttemptResult,
    pub(crate) by: Initiator,
    /// The output tokens and engine time used; estimated if the engine reported no usage.
    pub(crate) length: Length,
    pub(crate) engine_us: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Initiator {
    Client,
    Engine,
    Unknown,
}

/// The observations of an attempt so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Observed {
    /// The status of the response; `None` until the headers arrive.
    pub status: Option<u16>,
    /// The time from the `Retry-After` header.
    pub retry_after: Option<Micros>,
    /// The status of an error inside a response that began as a success.
    pub error: Option<u16>,
    /// Whether the engine reports the request as aborted, without an error.
    pub is_aborted: bool,
    /// The cause that the error message names.
    pub cause: Option<Cause>,
    /// Whether the request asks for at least one token.
    pub expects_output: bool,
    /// Whether the response has shown output of the model.
    pub has_output: bool,
    /// The engine's number of output tokens.
    pub output_tokens: Option<u32>,
    /// The engine's number of cached prompt tokens.
    pub cached_tokens: Option<u32>,
    /// How the exchange ended; `None` while still open.
    pub end: Option<ExchangeEnd>,
}

/// A cause that an error message names, and that the status alone doesn't show.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// The prompt is too long for this engine.
    TooLong,
    /// A proxy in front of the engine couldn't connect.
    NoConnection,
    /// The engine is overloaded.
    Overload,
    /// The engine is paused.
    Pause,
}

/// How the exchange with an engine ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExchangeEnd {
    /// The engine sent the whole response.
    Complete,
    /// The engine accepted no connection.
    Unreachable,
    /// The connection broke, or a stream lacks the last event.
    Cut,
    /// The router stopped waiting.
    GivenUp,
    /// The client disconnected.
    ClientGone,
}

/// The classified outcome of an attempt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AttemptResult {
    /// The engine served the request. The model learns speeds only from this outcome.
    Done {
        /// `cached_tokens` from the engine's usage report; `None` if not reported.
        cached_tokens: Option<u32>,
    },
    /// The client disconnected, or the router cancelled the request.
    Cancelled,
    /// A gateway ended the exchange, or the engine aborted the request. Both happen when a client cancels, and also
    /// when the engine stops.
    Interrupted,
    /// The request is invalid, so no other engine would succeed.
    Refused,
    /// The attempt failed, and another engine might serve the request.
    Failed(Failure),
}

/// How an attempt failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Failure {
    /// The engine accepted no connection.
    #[strum(serialize = "connect")]
    Unreachable,
    /// The connection broke before the end of the response.
    #[strum(serialize = "cut")]
    Broken,
    /// The engine reported an internal error, as a status or inside the response.
    #[strum(serialize = "error")]
    Errored,
    /// The engine reported success and generated no token.
    Empty,
    /// The engine reports overload. A proxy in front of a dead engine responds in the same way.
    #[strum(serialize = "back_pressure")]
    Overloaded {
        /// The time from the `Retry-After` header.
        after: Option<Micros>,
    },
    /// The engine restarted with another model, or another engine has the stored response that the request names.
    NotFound,
    /// The engine rejects the request, and another engine may accept longer prompts.
    TooLong,
    /// The engine makes no progress.
    Stalled,
    /// The engine is paused, and doesn't hold new requests.
    Paused,
}

impl Observed {
    /// An attempt that ended without a response.
    #[must_use]
    pub fn without_response(end: ExchangeEnd) -> Self {
        Self {
            end: Some(end),
            ..Self::default()
        }
    }

    /// A whole response with this status, about whose body nothing is known.
    #[must_use]
    pub fn with_status(status: u16) -> Self {
        Self {
            status: Some(status),
            ..Self::without_response(ExchangeEnd::Complete)
        }
    }

    /// Classifies the attempt; `None` while the exchange is open without an error. An error counts however the exchange
    /// ends, because most clients disconnect after an error.
    #[must_use]
    pub fn ending(&self) -> Option<AttemptResult> {
        let status = self.status.filter(|status| !(200..300).contains(status));
        let failure = match (status.or(self.error), self.cause) {
            (Some(502 | 503), Some(Cause::NoConnection)) => Failure::Unreachable,
            (Some(503), Some(Cause::Pause)) => Failure::Paused,
            (Some(429 | 503), _) | (Some(_), Some(Cause::Overload)) => Failure::Overloaded {
                after: self.retry_after,
            },
            (Some(400), Some(Cause::TooLong)) => Failure::TooLong,
            (Some(404), _) => Failure::NotFound,
            (Some(400..500), _) => return Some(AttemptResult::Refused),
            (Some(_), _) => Failure::Errored,
            (None, _) if self.is_aborted => return Some(AttemptResult::Interrupted),
            (None, _) => match self.end? {
                ExchangeEnd::Unreachable => Failure::Unreachable,
                ExchangeEnd::Cut => Failure::Broken,
                ExchangeEnd::GivenUp => Failure::Stalled,
                ExchangeEnd::ClientGone => return Some(AttemptResult::Cancelled),
                ExchangeEnd::Complete if self.is_empty() => Failure::Empty,
                ExchangeEnd::Complete => {
                    let cached_tokens = self.cached_tokens;
                    return Some(AttemptResult::Done { cached_tokens });
                }
            },
        };
        Some(AttemptResult::Failed(failure))
    }

    /// Whether expected output is missing. Even a model that stops at once generates a token, which engines count.
    fn is_empty(&self) -> bool {
        self.expects_output && !self.has_output && self.output_tokens.unwrap_or(0) == 0
    }
}

impl AttemptResult {
    /// How the attempt failed, if another engine might serve the request.
    #[must_use]
    pub fn failure(self) -> Option<Failure> {
        match self {
            Self::Failed(failure) => Some(failure),
            Self::Done { .. } | Self::Cancelled | Self::Interrupted | Self::Refused => None,
        }
    }
}

impl Failure {
    /// The name in metrics, traces and logs.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn head_events_and_end_decide() {
        let ok = Observed::with_status(200);
        let failed = AttemptResult::Failed;
        let answer = Observed {
            expects_output: true,
            ..ok
        };
        let said = |status, cause| Observed {
            cause: Some(cause),
            ..Observed::with_status(status)
        };
        let event = |error, end| Observed {
            error: Some(error),
            has_output: true,
            end,
            ..answer
        };
        let counted = |tokens| Observed {
            output_tokens: Some(tokens),
            ..answer
        };
        let done = AttemptResult::Done { cached_tokens: None };
        let overloaded = failed(Failure::Overloaded { after: None });
        for (observed, ending) in [
            (ok, done),
            (counted(1), done),
            (counted(0), failed(Failure::Empty)),
            (answer, failed(Failure::Empty)),
            (event(500, Some(ExchangeEnd::Complete)), failed(Failure::Errored)),
            (event(500, Some(ExchangeEnd::ClientGone)), failed(Failure::Errored)),
            (event(503, None), overloaded),
            (event(400, None), AttemptResult::Refused),
            (Observed::with_status(422), AttemptResult::Refused),
            (Observed::with_status(404), failed(Failure::NotFound)),
            (Observed::with_status(502), failed(Failure::Errored)),
            (said(400, Cause::TooLong), failed(Failure::TooLong)),
            (said(400, Cause::Overload), overloaded),
            (said(503, Cause::NoConnection), failed(Failure::Unreachable)),
            (said(500, Cause::NoConnection), failed(Failure::Errored)),
            (Observed::without_response(ExchangeEnd::Cut), failed(Failure::Broken)),
            (
                Observed::without_response(ExchangeEnd::GivenUp),
                failed(Failure::Stalled),
            ),
            (
                Observed::without_response(ExchangeEnd::ClientGone),
                AttemptResult::Cancelled,
            ),
        ] {
            assert_eq!(observed.ending(), Some(ending), "{observed:?}");
        }
        assert_eq!(Observed { end: None, ..answer }.ending(), None);
    }
}
