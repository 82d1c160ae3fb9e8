//! Error responses in the format of the OpenAI API: `{"error":{"message","type","param","code"}}`.

use cairn_routing::{ChoiceError, IneligibleReason};
use http::StatusCode;

use crate::body::{FieldsError, JsonError};
use crate::metrics::exits::Left;

/// An error response to a client. Messages never contain prompts, tokens, keys or salts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ApiError {
    /// HTTP status.
    pub status: StatusCode,
    /// OpenAI's `type`.
    pub kind: &'static str,
    /// OpenAI's `code`: a stable, machine-readable cause.
    pub code: &'static str,
    /// OpenAI's `param`: the field at fault.
    pub param: Option<&'static str>,
    /// The fault and the remedy. With status 200, the whole body of an aborted response.
    pub message: String,
    /// Value of the `retry-after` header in seconds.
    pub retry_after: Option<u32>,
    /// The pool that has no engine for the request.
    pub pool: Option<Box<str>>,
    /// Why the queue has refused the request.
    pub left: Option<Left>,
}

impl ApiError {
    /// The request is invalid (400).
    pub(crate) fn invalid(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "invalid_request_error", code, message)
    }

    /// An error with any status.
    pub(crate) fn new(status: StatusCode, kind: &'static str, code: &'static str, message: impl Into<String>) -> Self {
        Self {
            status,
            kind,
            code,
            param: None,
            message: message.into(),
            retry_after: None,
            pool: None,
            left: None,
        }
    }

    /// Names the field at fault.
    pub(crate) fn at(mut self, param: &'static str) -> Self {
        self.param = Some(param);
        self
    }

    /// Names the pool of a request for which there may be no engine.
    pub(crate) fn of_pool(mut self, pool: &str) -> Self {
        self.pool = (self.code == "no_engine").then(|| pool.into());
        self
    }

    /// The response body with the further member and the types of Anthropic's format.
    pub(crate) fn anthropic_json(&self) -> String {
        let kind = anthropic_type(self.status, self.kind);
        format!("{{\"type\":\"error\",{}", &Self { kind, ..self.clone() }.json()[1..])
    }

    /// Adds a `retry-after` header.
    pub(crate) fn retry_after(mut self, seconds: u32) -> Self {
        self.retry_after = Some(seconds);
        self
    }

    /// No engine can take the request at the moment (503).
    pub(crate) fn unavailable(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "service_unavailable", code, message).retry_after(1)
    }

    /// The engines that got the request are overloaded (429). `retry_after` is the pause that an engine requested, in seconds.
    pub(crate) fn overloaded(retry_after: Option<u64>) -> Self {
        let seconds = retry_after.map_or(1, |seconds| u32::try_from(seconds).unwrap_or(u32::MAX));
        Self::new(
            StatusCode::TOO_MANY_REQUESTS,
            "rate_limit_error",
            "engines_busy",
            "the engines are overloaded; retry the request later",
        )
        .retry_after(seconds.max(1))
    }

    /// The engines that got the request failed (502).
    pub(crate) fn bad_gateway(code: &'static str, message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_GATEWAY, "upstream_error", code, message)
    }

    /// The response body.
    pub(crate) fn json(&self) -> String {
        serde_json::json!({
            "error": {
                "message": self.message,
                "type": self.kind,
                "param": self.param,
                "code": self.code,
            }
        })
        .to_string()
    }
}

/// The type of an error in Anthropic's API, which has a fixed list of types. A listed `own` type is kept.
pub(crate) fn anthropic_type(status: StatusCode, own: &str) -> &'static str {
    const TYPES: [(u16, &str); 11] = [
        (400, "invalid_request_error"),
        (401, "authentication_error"),
        (402, "billing_error"),
        (403, "permission_error"),
        (404, "not_found_error"),
        (413, "request_too_large"),
        (429, "rate_limit_error"),
        (500, "api_error"),
        (503, "overloaded_error"),
        (504, "timeout_error"),
        (529, "overloaded_error"),
    ];
    let by_status = |status: u16| TYPES.iter().find(|(known, _)| *known == status);
    let named = TYPES.iter().find(|(_, name)| *name == own);
    let found = named
        .or(by_status(status.as_u16()))
        .or(by_status(status.as_u16() / 100 * 100));
    found.map_or("api_error", |(_, name)| name)
}

impl From<JsonError> for ApiError {
    fn from(error: JsonError) -> Self {
        let code = match &error {
            JsonError::Encoding { .. } => "invalid_utf8",
            JsonError::TooManyValues { .. } => "too_many_values",
            JsonError::Malformed { .. }
            | JsonError::Truncated { .. }
            | JsonError::TooDeep { .. }
            | JsonError::TooManyMembers { .. } => "invalid_json",
        };
        Self::invalid(code, error.to_string())
    }
}

impl From<FieldsError> for ApiError {
    fn from(error: FieldsError) -> Self {
        let message = error.to_string();
        Self::invalid("invalid_value", message).at(error.param)
    }
}

impl From<ChoiceError> for ApiError {
    fn from(error: ChoiceError) -> Self {
        match error {
            ChoiceError::NoneEligible {
                most: IneligibleReason::TooLong,
                ..
            } => Self::invalid("context_length_exceeded", error.to_string()),
            ChoiceError::EmptyPool | ChoiceError::NoneEligible { .. } => {
                Self::unavailable("no_engine", error.to_string())
            }
        }
    }
}
