//! Serves one stream of an HTTP/2 connection: calls the service, and sends its response.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, ready};
use std::time::SystemTime;

use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::header::{self, HeaderMap, HeaderValue};
use http::{Request, Response};
use hyper::body::Body;

use crate::proxy::http2_body::Http2Body;

/// The headers that HTTP/2 forbids in a response (RFC 9113, section 8.2.2).
const HTTP1_HEADERS: [&str; 6] = [
    "connection",
    "keep-alive",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];

/// The client has reset the stream, the connection has ended, or the response has failed.
struct Aborted;

impl From<h2::Error> for Aborted {
    fn from(_: h2::Error) -> Self {
        Self
    }
}

/// Answers one request. A reset of the stream cancels the service.
pub(super) async fn serve<H, F, B>(service: Arc<H>, request: Request<RecvStream>, mut reply: SendResponse<Bytes>)
where
    H: Fn(Request<Http2Body>) -> F,
    F: Future<Output = Response<B>>,
    B: Body<Data = Bytes>,
{
    // A request that has arrived together with its reset must not connect to an engine.
    if poll_fn(|cx| Poll::Ready(reply.poll_reset(cx).is_ready())).await {
        return;
    }
    let (request, mut feed) = Http2Body::attach(request);
    let mut responding = pin!(async move {
        if let Err(Aborted) = respond(&*service, request, &mut reply).await {
            // h2 sends nothing for a stream that is reset already.
            reply.send_reset(Reason::INTERNAL_ERROR);
        }
    });
    poll_fn(|cx| {
        let _ = feed.poll(cx);
        responding.as_mut().poll(cx)
    })
    .await;
    // Another task may still have the body.
    poll_fn(|cx| feed.poll(cx)).await;
}

async fn respond<F, B>(
    service: &impl Fn(Request<Http2Body>) -> F,
    request: Request<Http2Body>,
    reply: &mut SendResponse<Bytes>,
) -> Result<(), Aborted>
where
    F: Future<Output = Response<B>>,
    B: Body<Data = Bytes>,
{
    let (mut head, body) = {
        let mut serving = pin!(service(request));
        let response = poll_fn(|cx| match serving.as_mut().poll(cx) {
            Poll::Ready(response) => Poll::Ready(Ok(response)),
            Poll::Pending => reply.poll_reset(cx).map(|_| Err(Aborted)),
        });
        response.await?.into_parts()
    };
    let is_empty = body.is_end_stream();
    let length = if is_empty { None } else { body.size_hint().exact() };
    complete(&mut head.headers, length);
    let mut stream = reply.send_response(Response::from_parts(head, ()), is_empty)?;
    if is_empty {
        return Ok(());
    }
    send_body(pin!(body), &mut stream).await
}

/// Gives a response the headers that it has over HTTP/1.1, as far as HTTP/2 allows them.
fn complete(headers: &mut HeaderMap, length: Option<u64>) {
    for name in HTTP1_HEADERS {
        headers.remove(name);
    }
    if let Some(length) = length {
        headers.entry(header::CONTENT_LENGTH).or_insert(length.into());
    }
    if let header::Entry::Vacant(date) = headers.entry(header::DATE)
        && let Ok(now) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now()))
    {
        date.insert(now);
    }
}

async fn send_body(mut body: Pin<&mut impl Body<Data = Bytes>>, stream: &mut SendStream<Bytes>) -> Result<(), Aborted> {
    loop {
        let frame = poll_fn(|cx| match stream.poll_reset(cx) {
            Poll::Ready(_) => Poll::Ready(Some(Err(Aborted))),
            Poll::Pending => body.as_mut().poll_frame(cx).map_err(|_| Aborted),
        });
        let Some(frame) = frame.await.transpose()? else {
            return Ok(stream.send_data(Bytes::new(), true)?);
        };
        let data = match frame.into_data() {
            Ok(data) => data,
            Err(frame) => return Ok(stream.send_trailers(frame.into_trailers().unwrap_or_default())?),
        };
        let is_last = body.is_end_stream();
        if !data.is_empty() {
            wait_for_window(stream).await?;
        }
        stream.send_data(data, is_last)?;
        if is_last {
            return Ok(());
        }
    }
}

/// Waits until the client and the send buffer take one more byte. h2 then keeps a whole piece of any size. A stream reserves that byte
/// only once it has data, because an idle stream would otherwise take a part of the connection's window from the others.
async fn wait_for_window(stream: &mut SendStream<Bytes>) -> Result<(), Aborted> {
    stream.reserve_capacity(1);
    poll_fn(|cx| {
        while stream.capacity() == 0 {
            ready!(stream.poll_capacity(cx)).ok_or(Aborted)??;
        }
        Poll::Ready(Ok(()))
    })
    .await
}
