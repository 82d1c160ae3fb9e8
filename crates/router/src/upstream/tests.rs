//! The client against a scripted engine that sends given bytes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::uri::Scheme;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use super::{EngineBody, Origin, RequestBody, Upstream, UpstreamError};

const WHOLE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello";
const CHUNKS: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n";
const HALF: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhe\r\n";
const LAST: &str = "HTTP/1.1 200 OK\r\ncontent-length: 5\r\nconnection: close\r\n\r\nhello";
const BOUND: Duration = cairn_testkit::HANG;

/// The response to one request.
#[derive(Clone, Copy)]
struct Reply {
    text: &'static str,
    /// Whether the engine closes the connection afterwards.
    close: bool,
}

/// An engine with one script for all connections.
struct Engine {
    addr: SocketAddr,
    /// Number of accepted connections.
    connections: Arc<AtomicUsize>,
    /// One message per closed connection.
    closed: mpsc::UnboundedReceiver<()>,
}

impl Engine {
    async fn start(script: Vec<Reply>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap();
        let connections = Arc::new(AtomicUsize::new(0));
        let (on_close, closed) = mpsc::unbounded_channel();
        let count = Arc::clone(&connections);
        let next = Arc::new(AtomicUsize::new(0));
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                count.fetch_add(1, Ordering::SeqCst);
                let script = script.clone();
                let next = Arc::clone(&next);
                let on_close = on_close.clone();
                tokio::spawn(async move {
                    serve(stream, &script, &next).await;
                    let _ = on_close.send(());
                });
            }
        });
        Self {
            addr,
            connections,
            closed,
        }
    }

    fn count(&self) -> usize {
        self.connections.load(Ordering::SeqCst)
    }

    async fn one_closed(&mut self) {
        tokio::time::timeout(BOUND, self.closed.recv()).await.unwrap();
        // Lets the runtime poll the sockets.
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn serve(mut stream: TcpStream, script: &[Reply], next: &AtomicUsize) {
    let mut seen = Vec::new();
    loop {
        let mut part = [0; 4096];
        match stream.read(&mut part).await {
            Ok(0) | Err(_) => return,
            Ok(n) => seen.extend_from_slice(&part[..n]),
        }
        if !seen.ends_with(b"\r\n\r\nbody") {
            continue;
        }
        assert!(seen.starts_with(b"POST /v1/completions HTTP/1.1\r\n"), "{seen:?}");
        seen.clear();
        let reply = script[next.fetch_add(1, Ordering::SeqCst)];
        stream.write_all(reply.text.as_bytes()).await.unwrap();
        if reply.close {
            return;
        }
    }
}

fn upstream() -> Upstream {
    Upstream::new(1, Duration::from_secs(1), cairn_net::security::Credentials::default())
}

async fn send(upstream: &Upstream, addr: SocketAddr) -> Result<Response<EngineBody>, UpstreamError> {
    let origin = Origin::with_path(Scheme::HTTP, addr.to_string().parse().unwrap(), "").unwrap();
    let request = Request::post("/v1/completions")
        .body(RequestBody::Whole(Full::new(Bytes::from_static(b"body"))))
        .unwrap();
    tokio::time::timeout(BOUND, upstream.send(&origin, request))
        .await
        .unwrap()
}

async fn text(upstream: &Upstream, addr: SocketAddr) -> String {
    let response = send(upstream, addr).await.unwrap();
    let bytes = tokio::time::timeout(BOUND, response.into_body().collect())
        .await
        .unwrap();
    String::from_utf8(bytes.unwrap().to_bytes().to_vec()).unwrap()
}

fn keep_alive(text: &'static str) -> Reply {
    Reply { text, close: false }
}

fn close(text: &'static str) -> Reply {
    Reply { text, close: true }
}

#[tokio::test]
async fn one_connection_serves_requests_in_sequence() {
    let engine = Engine::start(vec![
        keep_alive(WHOLE),
        keep_alive(CHUNKS),
        keep_alive(WHOLE),
        keep_alive(CHUNKS),
        keep_alive(LAST),
        keep_alive(WHOLE),
    ])
    .await;
    let upstream = upstream();
    for _ in 0..5 {
        assert_eq!(text(&upstream, engine.addr).await, "hello");
    }
    assert_eq!(engine.count(), 1);
    // The fifth response carried `connection: close`.
    assert_eq!(text(&upstream, engine.addr).await, "hello");
    assert_eq!(engine.count(), 2);
}

#[tokio::test]
async fn connection_is_reused_after_last_frame_without_a_poll() {
    let engine = Engine::start(vec![keep_alive(WHOLE), keep_alive(WHOLE)]).await;
    let upstream = upstream();
    for _ in 0..2 {
        let mut body = send(&upstream, engine.addr).await.unwrap().into_body();
        let frame = body.frame().await.unwrap().unwrap();
        assert_eq!(frame.into_data().unwrap(), "hello");
    }
    assert_eq!(engine.count(), 1);
}

#[tokio::test]
async fn connection_closed_by_the_engine_is_replaced() {
    let mut engine = Engine::start(vec![close(WHOLE), close(CHUNKS), close(WHOLE)]).await;
    let upstream = upstream();
    for n in 1..=3 {
        assert_eq!(text(&upstream, engine.addr).await, "hello");
        assert_eq!(engine.count(), n);
        engine.one_closed().await;
    }
}

/// The scripted engine keeps the connection open, as llama.cpp and uvicorn do for a moment.
#[tokio::test]
async fn connection_that_may_close_unannounced_is_not_reused() {
    let whole = "HTTP/1.1 200 OK\r\nServer: llama.cpp\r\nContent-Length: 5\r\n\r\nhello";
    let stream = "HTTP/1.1 200 OK\r\nServer: llama.cpp\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n";
    let exception = "HTTP/1.1 500 Internal Server Error\r\ncontent-length: 5\r\n\r\nhello";
    let engine = Engine::start([whole, stream, WHOLE, exception, WHOLE].map(keep_alive).into()).await;
    let upstream = upstream();
    for connections in [1, 1, 2, 2, 3] {
        assert_eq!(text(&upstream, engine.addr).await, "hello");
        assert_eq!(engine.count(), connections);
    }
}

#[tokio::test]
async fn dropping_a_partial_response_closes_its_connection() {
    let mut engine = Engine::start(vec![keep_alive(HALF), keep_alive(WHOLE)]).await;
    let upstream = upstream();
    let mut body = send(&upstream, engine.addr).await.unwrap().into_body();
    assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "he");
    drop(body);
    engine.one_closed().await;
    assert_eq!(text(&upstream, engine.addr).await, "hello");
    assert_eq!(engine.count(), 2);
}

#[tokio::test]
async fn truncated_response_is_an_error_and_drops_the_connection() {
    let engine = Engine::start(vec![close(HALF), close("HTTP/1.1 200"), keep_alive(WHOLE)]).await;
    let upstream = upstream();
    let response = send(&upstream, engine.addr).await.unwrap();
    let collected = tokio::time::timeout(BOUND, response.into_body().collect())
        .await
        .unwrap();
    assert!(collected.is_err());
    let broken = send(&upstream, engine.addr).await.err().unwrap();
    assert!(matches!(broken, UpstreamError::Broken(_)), "{broken:?}");
    assert_eq!(text(&upstream, engine.addr).await, "hello");
    assert_eq!(engine.count(), 3);
}

#[tokio::test]
async fn refused_connection_is_a_connect_error() {
    let unused = cairn_net::HeldPort::hold(0).unwrap();
    let refused = send(&upstream(), unused.address()).await.err().unwrap();
    assert!(matches!(refused, UpstreamError::Connect(_)), "{refused:?}");
}
