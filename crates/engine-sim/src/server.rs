//! The HTTP listener: one task per connection, with limits on connections, body size and body time.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use cairn_net::listeners::{ACCEPT_PAUSE, ENGINE_PORT, http1_server};
use http::{Request, StatusCode};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api::{self, Call, EngineStopped};
use crate::engine::{Engine, Hang};
use crate::http::{ApiError, Reply};

/// Maximum body size in bytes. The limit is above a router's default, because real engines have no limit.
const BODY_BYTES_MAX: usize = 128 << 20;
/// Longest pause in a request body. Real engines accept a body however slowly it arrives.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// Accepts connections until shutdown. Open connections finish their current request.
pub(crate) async fn serve(engine: Arc<Engine>, listener: TcpListener, shutdown: CancellationToken, tasks: TaskTracker) {
    let slots = Arc::new(Semaphore::new(ENGINE_PORT.connections));
    loop {
        let Ok(slot) = slots.clone().acquire_owned().await else {
            return;
        };
        let accepted = tokio::select! {
            () = shutdown.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // The usual cause is a lack of file descriptors. Pause instead of spinning until connections close.
                tracing::debug!(%error, "accepting a connection failed");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "setting TCP_NODELAY failed");
        }
        let tls = engine.credentials.http_server_tls().map(TlsAcceptor::from);
        let (engine, shutdown) = (engine.clone(), shutdown.clone());
        tasks.spawn(async move {
            match tls {
                None => connection(engine, stream, peer, shutdown).await,
                Some(tls) => match tokio::time::timeout(ENGINE_PORT.handshake_timeout, tls.accept(stream)).await {
                    Ok(Ok(stream)) => connection(engine, stream, peer, shutdown).await,
                    Ok(Err(_)) | Err(_) => tracing::debug!("TLS handshake failed"),
                },
            }
            drop(slot);
        });
    }
}

async fn connection<S>(engine: Arc<Engine>, stream: S, peer: SocketAddr, shutdown: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let service = service_fn(move |request| {
        let engine = engine.clone();
        async move { handle(&engine, request, peer).await }
    });
    let connection = http1_server(ENGINE_PORT.head_timeout).serve_connection(TokioIo::new(stream), service);
    tokio::pin!(connection);
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = shutdown.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = ended {
        tracing::debug!(%error, "connection failed");
    }
}

async fn handle(engine: &Arc<Engine>, request: Request<Incoming>, peer: SocketAddr) -> Result<Reply, EngineStopped> {
    let control = request.uri().path().starts_with("/sim/");
    if engine.faults.down.load(Ordering::Relaxed) && !control {
        return Err(EngineStopped);
    }
    if engine.faults.hang() == Hang::All && !control {
        std::future::pending::<()>().await;
    }
    let (head, body) = request.into_parts();
    let body = match read(body).await {
        Ok(body) => body,
        Err(error) => return Ok(error.into_reply()),
    };
    let call = Call {
        method: head.method,
        path: head.uri.path().to_owned(),
        query: head.uri.query().unwrap_or_default().to_owned(),
        headers: head.headers,
        body,
        peer: peer.ip(),
    };
    api::handle(engine, call).await
}

async fn read(body: Incoming) -> Result<Bytes, ApiError> {
    let mut body = Limited::new(body, BODY_BYTES_MAX);
    let mut bytes = Vec::new();
    let paused = |_| ApiError::status(StatusCode::REQUEST_TIMEOUT, "the request body paused for 30 seconds");
    while let Some(frame) = tokio::time::timeout(BODY_TIMEOUT, body.frame()).await.map_err(paused)? {
        match frame {
            Ok(frame) => bytes.extend_from_slice(&frame.into_data().unwrap_or_default()),
            Err(error) if error.is::<LengthLimitError>() => {
                return Err(ApiError::status(
                    StatusCode::PAYLOAD_TOO_LARGE,
                    format!("the request body is larger than {BODY_BYTES_MAX} bytes; shorten the prompt"),
                ));
            }
            Err(_) => return Err(ApiError::bad("the connection closed before the end of the body")),
        }
    }
    Ok(bytes.into())
}
