//! Client connections: HTTP/1 and HTTP/2, with and without TLS.

use std::convert::Infallible;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use cairn_net::listeners::{CLIENT_PORT, http1_server};
use http::{Request, Version};
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::error::ApiError;
use crate::front::dispatch::{Client, serve as serve_request};
use crate::front::read_buffer::ShortReads;
use crate::front::reset::ResetUnlessShutDown;
use crate::front::{Front, http2, http2_request};
use crate::pipeline::admit::stream_memory::ResponseRoom;
use crate::proxy::client_body::ClientBody;
use crate::runtime::ready_flag::ReadyFlag;

/// Maximum time for the response to a client without TLS.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Time from the last request of an unwanted HTTP/2 connection to its end. h2 sends GOAWAY ahead of the responses that it has
/// buffered, and some clients read nothing after GOAWAY.
const CLOSE_DELAY: Duration = Duration::from_secs(1);
/// Pause before an incomplete preface is read again.
const PREFACE_PAUSE: Duration = Duration::from_millis(10);

/// Serves a connection without TLS. Clients may start with HTTP/2 (prior knowledge).
pub(crate) async fn serve(front: Arc<Front>, stream: TcpStream, peer: SocketAddr, close: CancellationToken) {
    let started = tokio::select! {
        started = tokio::time::timeout(idle_timeout(&front), starts_with_http2(&stream)) => started,
        () = close.cancelled() => return,
    };
    match started {
        // Boxed, so that the larger state doesn't enlarge every connection's task.
        Ok(true) => Box::pin(serve_http2(front, stream, peer, close)).await,
        Ok(false) => serve_http1(front, stream, |stream| stream, peer, close).await,
        Err(_) => tracing::trace!("a client sent nothing"),
    }
}

/// Serves a connection with TLS. The handshake selects the protocol (ALPN).
pub(crate) async fn serve_tls(
    front: Arc<Front>,
    tls: tokio_rustls::TlsAcceptor,
    stream: TcpStream,
    peer: SocketAddr,
    close: CancellationToken,
) {
    match tokio::time::timeout(CLIENT_PORT.handshake_timeout, starts_without_tls(&stream)).await {
        Ok(true) => return refuse_without_tls(stream).await,
        Ok(false) => {}
        Err(_) => return tracing::trace!("a client sent nothing"),
    }
    match tokio::time::timeout(CLIENT_PORT.handshake_timeout, tls.accept(stream)).await {
        Ok(Ok(stream)) if stream.get_ref().1.alpn_protocol() == Some(b"h2") => {
            serve_http2(front, stream, peer, close).await;
        }
        Ok(Ok(stream)) => serve_http1(front, stream, |stream| stream.get_ref().0, peer, close).await,
        Ok(Err(error)) => tracing::debug!(%error, "TLS handshake failed"),
        Err(_) => tracing::debug!("TLS handshake timed out"),
    }
}

/// Whether a client sends a request without TLS, as for an `http://` URL.
async fn starts_without_tls(stream: &TcpStream) -> bool {
    // A request starts with a letter, and TLS with the byte 22.
    let mut start = [0];
    matches!(stream.peek(&mut start).await, Ok(1)) && start[0].is_ascii_alphabetic()
}

/// Says that the port needs `https://`. The end of the handshake alone wouldn't tell the client.
async fn refuse_without_tls(mut stream: TcpStream) {
    let body = ApiError::invalid("tls_required", "this port uses TLS; write https:// instead of http://").json();
    let response = format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\ncontent-length: {}\r\nconnection: close\r\n\r\n{body}",
        body.len()
    );
    let sending = async {
        stream.write_all(response.as_bytes()).await?;
        stream.shutdown().await?;
        // If a part of the request stayed unread, the connection would be reset, and the response could be lost.
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    let _ = tokio::time::timeout(REFUSAL_TIMEOUT, sending).await;
}

fn idle_timeout(front: &Front) -> Duration {
    Duration::from_millis(front.config.idle_timeout_ms)
}

/// Peeks at the first bytes in the socket.
async fn starts_with_http2(stream: &TcpStream) -> bool {
    let mut start = [0; 4];
    loop {
        match stream.peek(&mut start).await {
            Ok(length) if length > 0 && http2::PREFACE.starts_with(&start[..length]) => {
                if length == start.len() {
                    return true;
                }
                tokio::time::sleep(PREFACE_PAUSE).await;
            }
            // A closed connection is noticed by the next read.
            Ok(_) | Err(_) => return false,
        }
    }
}

async fn serve_http1<S>(
    front: Arc<Front>,
    stream: S,
    socket_of: fn(&S) -> &TcpStream,
    peer: SocketAddr,
    close: CancellationToken,
) where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let idle_timeout = idle_timeout(&front);
    let client = Client::new(front, peer);
    let is_http10 = Arc::new(AtomicBool::new(false));
    let stream = ResetUnlessShutDown::new(stream, socket_of, Arc::clone(&is_http10));
    let service = service_fn(move |request: Request<_>| {
        is_http10.store(request.version() == Version::HTTP_10, Ordering::Relaxed);
        let client = Arc::clone(&client);
        async move { Ok::<_, Infallible>(serve_request(client, request.map(ClientBody::Http1)).await) }
    });
    let connection = http1_server(idle_timeout).serve_connection(TokioIo::new(ShortReads(stream)), service);
    let mut connection = pin!(connection);
    // All connections share the token, and polling takes the token's lock. So the token is polled only after a signal.
    let mut closed = pin!(close.cancelled());
    let ready = ReadyFlag::new();
    let waker = ready.waker();
    let served = poll_fn(|cx| match connection.as_mut().poll(cx) {
        Poll::Ready(served) => Poll::Ready(Some(served)),
        Poll::Pending => ready.poll(&waker, cx, |cx| closed.as_mut().poll(cx)).map(|()| None),
    })
    .await;
    let served = match served {
        Some(served) => served,
        None => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = served {
        tracing::trace!(%error, "a client's connection failed");
    }
}

async fn serve_http2<S>(front: Arc<Front>, stream: S, peer: SocketAddr, close: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let client = Client::new(front, peer);
    let requests = client.requests.clone();
    let responses = ResponseRoom::default();
    let service = move |request: Request<_>| {
        http2_request::serve(Arc::clone(&client), responses.clone(), request.map(ClientBody::Http2))
    };
    let closing = async {
        close.run_until_cancelled(unwanted(&requests)).await;
    };
    let served = http2::serve(&CLIENT_PORT, stream, service, closing).await;
    if let Err(error) = served {
        tracing::trace!(%error, "a client's connection failed");
    }
}

/// Returns when a connection has to close, and is idle. See [`Client::requests`].
async fn unwanted(requests: &TaskTracker) {
    loop {
        requests.wait().await;
        tokio::time::sleep(CLOSE_DELAY).await;
        if requests.is_empty() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn request_without_tls_is_told_to_use_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        for (sent, is_refused) in [
            (&b"GET /v1/models HTTP/1.1\r\n\r\n"[..], true),
            (b"\x16\x03\x01", false),
        ] {
            let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (stream, _) = listener.accept().await.unwrap();
            client.write_all(sent).await.unwrap();
            assert_eq!(starts_without_tls(&stream).await, is_refused);
            if is_refused {
                let refusing = tokio::spawn(refuse_without_tls(stream));
                let mut response = String::new();
                client.read_to_string(&mut response).await.unwrap();
                assert!(
                    response.starts_with("HTTP/1.1 400") && response.contains("https://"),
                    "{response}"
                );
                drop(client);
                refusing.await.unwrap();
            }
        }
    }
}
