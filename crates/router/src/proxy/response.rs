//! Responses to clients: the body is either a few bytes of our own or an engine's body, relayed frame by frame.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::{Body, Frame, SizeHint};

use crate::error::ApiError;
use crate::proxy::pass_through::response::PassedResponse;
use crate::proxy::relay::{Relay, RelayError};

/// The parts of a body, among which the router writes keep-alive lines.
pub(crate) type Parts = Pin<Box<dyn futures::Stream<Item = Result<Bytes, RelayError>> + Send>>;

/// The body of a response to a client.
pub(crate) enum ResponseBody {
    /// Bytes made by the router.
    Own(Full<Bytes>),
    /// An engine's response.
    Relay(Box<Relay>),
    /// The response of the router to which the request was passed through.
    Passed(Box<PassedResponse>),
    /// Keep-alive lines while the request waits, and then an engine's response.
    Waiting(Parts),
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = RelayError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, RelayError>>> {
        match self.get_mut() {
            Self::Own(full) => Pin::new(full)
                .poll_frame(cx)
                .map_err(|never: Infallible| match never {}),
            Self::Relay(relay) => Pin::new(relay.as_mut()).poll_frame(cx),
            Self::Passed(passed) => Pin::new(passed.as_mut()).poll_frame(cx),
            Self::Waiting(parts) => parts.as_mut().poll_next(cx).map_ok(Frame::data),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Own(full) => full.is_end_stream(),
            Self::Relay(relay) => relay.is_end_stream(),
            Self::Passed(passed) => passed.is_end_stream(),
            Self::Waiting(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Own(full) => full.size_hint(),
            Self::Relay(relay) => relay.size_hint(),
            Self::Passed(passed) => passed.size_hint(),
            Self::Waiting(_) => SizeHint::default(),
        }
    }
}

/// A response made by the router.
pub(crate) fn own(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Own(Full::new(body.into())));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// A response that the router begins itself, with keep-alive lines.
pub(crate) fn kept_alive(content_type: &'static str, parts: Parts) -> Response<ResponseBody> {
    let mut response = own(StatusCode::OK, content_type, "");
    *response.body_mut() = ResponseBody::Waiting(parts);
    let headers = response.headers_mut();
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    // nginx would keep the lines in its buffer.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// A JSON response made by the router.
pub(crate) fn json(status: StatusCode, body: impl Into<Bytes>) -> Response<ResponseBody> {
    own(status, "application/json", body)
}

/// An error response.
pub(crate) fn error(error: &ApiError) -> Response<ResponseBody> {
    error_at("", error)
}

/// An error response in the format that clients of `path` expect.
pub(crate) fn error_at(path: &str, error: &ApiError) -> Response<ResponseBody> {
    if error.status.is_success() {
        let kind = if error.message.starts_with("data:") {
            "text/event-stream"
        } else {
            "application/json"
        };
        return own(error.status, kind, error.message.clone());
    }
    let body = match path.starts_with("/v1/messages") {
        true => error.anthropic_json(),
        false => error.json(),
    };
    let mut response = json(error.status, body);
    if let Some(seconds) = error.retry_after {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}
