//! Reads whether a logged request was served, in the ways in which gateways, benchmarks and spans say so.

use serde_json::Value;

use super::names::plain;

/// Why a request that wasn't served is left out.
pub(super) const REASON: &str = "that failed";

/// The objects in which logs keep the outcome. A name may also begin with these, as `attributes.http.response.status_code` does.
const GROUPS: [&str; 8] = [
    "attributes",
    "metadata",
    "info",
    "span",
    "otel",
    "http",
    "response",
    "genai",
];
const STATUSES: [&str; 5] = ["status", "statuscode", "outcome", "finishreason", "finishreasons"];
const ERRORS: [&str; 14] = [
    "error",
    "errors",
    "err",
    "errormessage",
    "errormsg",
    "errorstr",
    "errortype",
    "errorclass",
    "errorcode",
    "errorinformation",
    "exception",
    "exceptiontype",
    "iserror",
    "failed",
];
const SUCCESSES: [&str; 5] = ["success", "issuccess", "successful", "succeeded", "ok"];
const CANCELLATIONS: [&str; 3] = ["wascancelled", "cancelled", "canceled"];

/// The ends of statuses that mean a failure, as in `STATUS_CODE_ERROR`, `server_error` or gRPC's `RESOURCE_EXHAUSTED`.
const FAILED_ENDS: [&str; 22] = [
    "error",
    "errored",
    "fail",
    "failed",
    "failure",
    "false",
    "rejected",
    "refused",
    "denied",
    "dropped",
    "throttled",
    "ratelimit",
    "ratelimited",
    "toomanyrequests",
    "overloaded",
    "timeout",
    "timedout",
    "exceeded",
    "exhausted",
    "unavailable",
    "4xx",
    "5xx",
];
const CANCELLED_ENDS: [&str; 4] = ["cancelled", "canceled", "abort", "aborted"];
/// How a field for errors says that there is none.
const NO_ERRORS: [&str; 13] = [
    "",
    "null",
    "none",
    "nil",
    "false",
    "no",
    "na",
    "nan",
    "ok",
    "success",
    "noerror",
    "undefined",
    "unset",
];

/// Lowest HTTP status of a failed request.
const FAILED_FROM: f64 = 400.0;
/// The status with which nginx and others log that the client has left.
const CLIENT_LEFT: f64 = 499.0;
/// OpenTelemetry's number for `STATUS_CODE_ERROR`.
const SPAN_ERROR: f64 = 2.0;

/// How a request ended. If fields disagree, the greatest counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) enum Outcome {
    #[default]
    Served,
    /// The client left, perhaps during the response.
    Cancelled,
    Failed,
}

impl Outcome {
    /// Whether an engine has served the request. The `output` of a failure proves nothing: logs have the requested length there, or
    /// like LLMPerf one token for an empty text.
    pub(super) fn was_served(self, output: Option<u32>) -> bool {
        match self {
            Self::Served => true,
            Self::Cancelled => output.is_some_and(|tokens| tokens > 1),
            Self::Failed => false,
        }
    }

    fn failed_if(condition: bool) -> Self {
        if condition { Self::Failed } else { Self::Served }
    }
}

/// How a field tells the outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Marker {
    /// An HTTP status, or a word such as `failure`.
    Status,
    /// `status.code` of a span.
    SpanStatus,
    /// Envoy's `response_code`, which is 0 without a response.
    ResponseCode,
    /// Any value means a failure, except those that say "none".
    Error,
    /// False means a failure.
    Success,
    /// True means that the client left.
    Cancellation,
    /// A log level, which is `ERROR` in Langfuse's failed generations.
    Level,
    /// An object that may have such fields.
    Group,
}

impl Marker {
    /// The marker that a field with this name is, if any.
    pub(super) fn named(name: &str) -> Option<Self> {
        if name.to_ascii_lowercase().ends_with("status.code") {
            return Some(Self::SpanStatus);
        }
        let name = plain(name);
        let mut rest = name.as_str();
        loop {
            match rest {
                "level" => return Some(Self::Level),
                "responsecode" => return Some(Self::ResponseCode),
                _ if STATUSES.contains(&rest) => return Some(Self::Status),
                _ if ERRORS.contains(&rest) => return Some(Self::Error),
                _ if SUCCESSES.contains(&rest) => return Some(Self::Success),
                _ if CANCELLATIONS.contains(&rest) => return Some(Self::Cancellation),
                _ if GROUPS.contains(&rest) => return Some(Self::Group),
                _ => rest = GROUPS.iter().find_map(|group| rest.strip_prefix(group))?,
            }
        }
    }

    /// The outcome by a JSON value. The parser limits the recursion depth.
    pub(super) fn read(self, value: &Value) -> Outcome {
        let of_member = |(name, value): (&String, &Value)| {
            let marker = match self {
                Self::Error => Self::Error,
                Self::Status if name == "code" => Self::SpanStatus,
                _ => Self::named(name)?,
            };
            Some(marker.read(value))
        };
        match value {
            Value::Null => Outcome::Served,
            Value::String(text) => self.read_text(text),
            Value::Bool(_) | Value::Number(_) => self.read_text(&value.to_string()),
            Value::Array(items) => items.iter().map(|item| self.read(item)).max().unwrap_or_default(),
            Value::Object(members) => members.iter().filter_map(of_member).max().unwrap_or_default(),
        }
    }

    /// The outcome by a text, such as a table's cell.
    pub(super) fn read_text(self, text: &str) -> Outcome {
        let number = text.trim().parse::<f64>().ok().filter(|number| number.is_finite());
        let word = plain(text);
        match self {
            Self::SpanStatus if number == Some(SPAN_ERROR) => Outcome::Failed,
            Self::ResponseCode if number == Some(0.0) => Outcome::Cancelled,
            Self::Status | Self::SpanStatus | Self::ResponseCode => match number.or_else(|| status_in(&word)) {
                Some(CLIENT_LEFT) => Outcome::Cancelled,
                Some(status) => Outcome::failed_if(!(0.0..FAILED_FROM).contains(&status)),
                None if CANCELLED_ENDS.iter().any(|end| word.ends_with(end)) => Outcome::Cancelled,
                None => Outcome::failed_if(word != "noerror" && FAILED_ENDS.iter().any(|end| word.ends_with(end))),
            },
            Self::Error => Outcome::failed_if(match number {
                Some(code) => code != 0.0 && code != 200.0,
                None => !NO_ERRORS.contains(&word.as_str()),
            }),
            Self::Success => Outcome::failed_if(number == Some(0.0) || ["false", "no"].contains(&word.as_str())),
            Self::Cancellation if number == Some(1.0) || word == "true" => Outcome::Cancelled,
            Self::Level => Outcome::failed_if(word == "error"),
            Self::Cancellation | Self::Group => Outcome::Served,
        }
    }
}

/// The status in a [`plain`] text such as `429 Too Many Requests` or `HTTP 503`.
fn status_in(word: &str) -> Option<f64> {
    let rest = word.strip_prefix("http").unwrap_or(word);
    let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
    rest[..digits].parse().ok().filter(|_| digits == 3)
}
