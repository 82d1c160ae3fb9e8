//! Drives an HTTP/2 connection of a client or gateway, so that no single request ends it.
//!
//! The router uses h2 without hyper, because an [`Http2Body`] has to open its window itself.

mod backlog;
mod exchange;
mod turn;

use std::future::{pending, poll_fn};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, ready};

use bytes::Bytes;
use cairn_net::listeners::Http2Limits;
use futures::FutureExt;
use h2::server::Connection;
use h2::{Ping, PingPong};
use http::{Request, Response};
use hyper::body::Body;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, sleep_until, timeout};

use crate::proxy::http2_body::Http2Body;
use turn::{TurnState, TurnStream};

/// The first bytes of a connection (RFC 9113, section 3.4). No HTTP/1 method starts with their first four.
pub(super) const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Serves a connection. After `close`, the client may start no further request, and the connection ends with the last response.
pub(crate) async fn serve<S, H, F, B>(
    limits: &Http2Limits,
    stream: S,
    service: H,
    close: impl Future<Output = ()>,
) -> io::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin,
    H: Fn(Request<Http2Body>) -> F + Send + Sync + 'static,
    F: Future<Output = Response<B>> + Send + 'static,
    B: Body<Data = Bytes> + Send + 'static,
{
    let turn = Arc::new(Mutex::new(TurnState::after(PREFACE.len())));
    let stream = TurnStream {
        stream,
        turn: turn.clone(),
    };
    let service = Arc::new(service);
    let mut serving = pin!(async {
        let handshake = timeout(limits.handshake_timeout, limits.server().handshake(stream));
        let mut connection: Connection<_, Bytes> = handshake.await?.map_err(io::Error::other)?;
        let mut lost = pin!(client_lost(limits, connection.ping_pong(), &turn));
        let mut close = pin!(close.fuse());
        poll_fn(|cx| {
            if close.as_mut().poll(cx).is_ready() {
                connection.graceful_shutdown();
            }
            while let Poll::Ready(accepted) = connection.poll_accept(cx) {
                let Some((request, reply)) = accepted.transpose().map_err(io::Error::other)? else {
                    return Poll::Ready(Ok(()));
                };
                // Requests are tasks of the connection's I/O thread.
                tokio::spawn(exchange::serve(Arc::clone(&service), request, reply));
            }
            ready!(lost.as_mut().poll(cx));
            Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
        })
        .await
    });
    poll_fn(|cx| {
        let served = serving.as_mut().poll(cx);
        if served.is_pending() && turn.lock().end() {
            cx.waker().wake_by_ref();
        }
        served
    })
    .await
}

/// Returns when a silent client hasn't answered a ping.
async fn client_lost(limits: &Http2Limits, pings: Option<PingPong>, turn: &Mutex<TurnState>) {
    // h2 refuses only a second handle.
    let Some(mut pings) = pings else { return pending().await };
    loop {
        let due = turn.lock().heard + limits.ping_interval;
        if Instant::now() < due {
            sleep_until(due).await;
        } else if !matches!(
            timeout(limits.ping_timeout, pings.ping(Ping::opaque())).await,
            Ok(Ok(_))
        ) {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
