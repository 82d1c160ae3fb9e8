//! The HTTP server: accepts client connections and assigns each connection to I/O threads.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_net::listeners::ACCEPT_PAUSE;
use cairn_net::security::Credentials;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::front::Front;
use crate::front::connection;
use crate::runtime::io_threads::IoThreads;

/// Shortest time between two warnings that all connections are in use.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The two steps of a shutdown.
#[derive(Clone, Default)]
pub(crate) struct Shutdown {
    /// Closes idle connections, and the others after the current request.
    pub drain: CancellationToken,
    /// Stops accepting, and closes connections that were accepted during the drain.
    pub stop: CancellationToken,
    /// All open connections.
    pub connections: TaskTracker,
}

/// Accepts connections until `shutdown.stop`.
pub(crate) async fn accept(
    front: Arc<Front>,
    listener: TcpListener,
    credentials: Credentials,
    io_threads: Arc<IoThreads>,
    shutdown: Shutdown,
) {
    let permits = Arc::new(Semaphore::new(front.config.max_connections));
    let mut warned: Option<Instant> = None;
    while let Some(Some((stream, peer, permit))) = shutdown.stop.run_until_cancelled(next(&listener, &permits)).await {
        if permits.available_permits() == 0 && warned.is_none_or(|at| at.elapsed() > WARNING_INTERVAL) {
            warned = Some(Instant::now());
            tracing::warn!("all connections are in use, so further clients wait; raise max_connections");
        }
        let front = Arc::clone(&front);
        let tls = credentials.http2_server_tls().map(tokio_rustls::TlsAcceptor::from);
        let close = if front.admission.is_draining() {
            shutdown.stop.clone()
        } else {
            shutdown.drain.clone()
        };
        let (io_thread, slot) = io_threads.assign();
        let work = async move {
            // Registers the socket with the I/O thread's own reactor.
            if let Ok(stream) = TcpStream::from_std(stream) {
                match tls {
                    None => connection::serve(front, stream, peer, close).await,
                    // Boxed, so that the larger state doesn't enlarge every connection's task.
                    Some(tls) => Box::pin(connection::serve_tls(front, tls, stream, peer, close)).await,
                }
            }
            drop((permit, slot));
        };
        shutdown.connections.spawn_on(work, io_thread);
    }
}

/// Waits for a permit, and then for a connection that an I/O thread can take.
pub(crate) async fn next(
    listener: &TcpListener,
    permits: &Arc<Semaphore>,
) -> Option<(std::net::TcpStream, SocketAddr, OwnedSemaphorePermit)> {
    let permit = Arc::clone(permits).acquire_owned().await.ok()?;
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                // With Nagle's algorithm, every second small write of a stream would wait for the client's delayed
                // acknowledgement, up to 40 ms.
                let _ = stream.set_nodelay(true);
                if let Ok(stream) = stream.into_std() {
                    return Some((stream, peer, permit));
                }
            }
            Err(error) => {
                tracing::warn!(%error, "accepting a connection failed");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
