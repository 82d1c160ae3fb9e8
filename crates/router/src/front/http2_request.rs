//! Serves an HTTP/2 request as the same request is served over HTTP/1.1, and within the limits that connections set there.

use std::sync::Arc;

use bytes::Bytes;
use cairn_net::listeners::{HEAD_BYTES_MAX, HEADERS_MAX};
use h2::ext::Protocol;
use http::header::{self, HeaderMap, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full};
use hyper::body::Body;
use tokio::sync::OwnedSemaphorePermit;

use crate::error::ApiError;
use crate::front::dispatch::{self, Client};
use crate::front::origin_form::to_origin_form;
use crate::pipeline::admit::stream_memory::{NoStreamRoom, ResponseRoom};
use crate::proxy::client_body::ClientBody;
use crate::proxy::relay::RelayError;
use crate::proxy::response::{self, ResponseBody};

/// The body of one of the router's own responses. h2 keeps it, and thus its memory, until it is written.
struct UnsentBody {
    bytes: Bytes,
    _memory: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for UnsentBody {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Answers one request.
pub(super) async fn serve(
    client: Arc<Client>,
    responses: ResponseRoom,
    mut request: Request<ClientBody>,
) -> Response<impl Body<Data = Bytes, Error = RelayError> + Send + 'static> {
    let open = client.requests.token();
    let is_head = request.method() == Method::HEAD;
    request = to_http1(request);
    let (mut response, mut unread, mut room) = match admit(&client, &request) {
        Ok(room) => {
            let (response, unread) = dispatch::respond(&client, request).await;
            (response, unread, Some(room))
        }
        Err(error) => (response::error_at(request.uri().path(), &error), None, None),
    };
    // Anybody gets such a response without a key, and could keep the places of all requests by not reading it.
    if let ResponseBody::Own(body) = response.body_mut() {
        room = None;
        let frame = body.frame().await.and_then(Result::ok);
        let bytes = frame.and_then(|frame| frame.into_data().ok()).unwrap_or_default();
        match client.front.bodies.streams().take_unsent(responses, bytes.len()) {
            // An empty body would release the memory before the request's body is discarded.
            Some(memory) if bytes.is_empty() => room = Some([Some(memory), None]),
            Some(memory) => *body = Full::new(Bytes::from_owner(UnsentBody { bytes, _memory: memory })),
            None => {
                unread = None;
                reduce_to_head(&mut response);
            }
        }
    }
    if let Some(unread) = unread {
        unread.discard(&mut response).await;
    }
    if is_head {
        remove_body(&mut response);
    }
    // The closure lives as long as the body. Of the adapters, only this one keeps the body's length.
    response.map(|body| {
        body.map_err(move |error| {
            let _held = (&open, &room);
            error
        })
    })
}

/// Gives a request the target and the headers that it has over HTTP/1.1.
fn to_http1<B>(request: Request<B>) -> Request<B> {
    let (mut parts, body) = request.into_parts();
    to_origin_form(&mut parts);
    join_cookies(&mut parts.headers);
    // RFC 8441, section 5.
    if let Some(protocol) = parts.extensions.remove::<Protocol>()
        && let Ok(protocol) = HeaderValue::from_str(protocol.as_str())
        && parts.headers.try_insert(header::UPGRADE, protocol).is_ok()
    {
        parts.method = Method::GET;
    }
    Request::from_parts(parts, body)
}

/// HTTP/2 may have a header for each cookie, but an engine expects one for all (RFC 9113, section 8.2.3).
fn join_cookies(headers: &mut HeaderMap) {
    let cookies = headers.get_all(header::COOKIE);
    let cookies: Vec<&[u8]> = cookies.iter().map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        // Fails only for a map that is far too large, which is rejected next.
        let _ = headers.try_insert(header::COOKIE, joined);
    }
}

/// Checks the head as hyper does over HTTP/1.1, and takes room for the request.
fn admit<B>(client: &Client, request: &Request<B>) -> Result<[Option<OwnedSemaphorePermit>; 2], ApiError> {
    let target = request.uri().path_and_query().map_or("", |target| target.as_str());
    let headers = request.headers();
    let line = |(name, value): (&header::HeaderName, &HeaderValue)| name.as_str().len() + value.len() + ": \r\n".len();
    let first_line = request.method().as_str().len() + target.len() + "  HTTP/1.1\r\n".len();
    let bytes = first_line + headers.iter().map(line).sum::<usize>() + "\r\n".len();
    if bytes > HEAD_BYTES_MAX || headers.len() > HEADERS_MAX {
        return Err(ApiError::new(
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            "invalid_request_error",
            "head_too_large",
            format!(
                "the request has {} headers with {bytes} bytes; send at most {HEADERS_MAX} with {HEAD_BYTES_MAX} bytes",
                headers.len()
            ),
        ));
    }
    let streams = client.front.bodies.streams();
    Ok([Some(streams.take_place()?), streams.take_head(bytes)?])
}

/// Ends a response with its head, which needs no window. An error keeps its status.
fn reduce_to_head(response: &mut Response<ResponseBody>) {
    if response.status().is_success() {
        *response = response::error(&NoStreamRoom::Places.into());
    }
    response.headers_mut().remove(header::CONTENT_TYPE);
    *response.body_mut() = ResponseBody::Own(Full::default());
}

/// Unlike hyper, h2 sends the body of a response to `HEAD`. Envoy closes a connection that has such a body.
fn remove_body(response: &mut Response<ResponseBody>) {
    let body = std::mem::replace(response.body_mut(), ResponseBody::Own(Full::default()));
    if let Some(length @ 1..) = body.size_hint().exact() {
        let entry = response.headers_mut().entry(header::CONTENT_LENGTH);
        entry.or_insert(HeaderValue::from(length));
    }
}
