//! Event sockets on which the agent listens. Several engines can connect to one socket; the topic identifies each
//! engine.

use std::collections::HashMap;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::{EventSender, SocketEvent, Subscription};
use crate::config::Limits;
use crate::zmtp::{Connection, Endpoint, Item, SocketType, ZmtpError, set_tcp_options};

/// Maximum number of connections per socket. The engines and ranks of a host are far fewer.
const MAX_CONNECTIONS: usize = 1024;
/// Maximum number of topics per connection. Engines use one.
const MAX_TOPICS_PER_CONNECTION: usize = 64;
/// Pause after a failed accept. Otherwise, a lack of file descriptors would make the loop spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// All sockets on which the agent listens; cheap to clone.
#[derive(Clone)]
pub struct BoundSockets {
    limits: Limits,
    open: Arc<tokio::sync::Mutex<HashMap<Endpoint, Weak<BoundSocket>>>>,
    unknown_topic_messages: Arc<AtomicU64>,
}

impl BoundSockets {
    /// Binds nothing yet.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            open: Arc::default(),
            unknown_topic_messages: Arc::default(),
        }
    }

    /// Number of messages so far whose topic no configured engine has.
    #[must_use]
    pub fn unknown_topic_messages(&self) -> u64 {
        self.unknown_topic_messages.load(Ordering::Relaxed)
    }

    /// Subscribes to the messages with this topic. Listens on `endpoint` first if that hasn't happened yet.
    ///
    /// # Errors
    /// When the agent can't listen on the endpoint.
    pub async fn subscribe(&self, endpoint: &Endpoint, topic: &str) -> io::Result<Subscription> {
        let mut open = self.open.lock().await;
        let socket = match open.get(endpoint).and_then(Weak::upgrade) {
            Some(socket) => socket,
            None => {
                let socket = BoundSocket::bind(endpoint, self.limits, self.unknown_topic_messages.clone()).await?;
                open.retain(|_, socket| socket.strong_count() > 0);
                open.insert(endpoint.clone(), Arc::downgrade(&socket));
                socket
            }
        };
        drop(open);
        let (sender, events) = EventSender::new(self.limits.max_queued_bytes);
        let topic = Bytes::copy_from_slice(topic.as_bytes());
        // An engine may have published messages before this subscription, so the source must request a replay.
        sender.event(SocketEvent::Connected).await;
        socket.shared.routes.lock().insert(
            topic.clone(),
            Route {
                sender,
                connection: None,
                is_up: true,
            },
        );
        Ok(Subscription {
            events,
            _guard: Box::new(Unsubscribe { socket, topic }),
        })
    }
}

/// Removes the route of a dropped subscription.
struct Unsubscribe {
    socket: Arc<BoundSocket>,
    topic: Bytes,
}

impl Drop for Unsubscribe {
    fn drop(&mut self) {
        self.socket.shared.routes.lock().remove(&self.topic);
    }
}

struct BoundSocket {
    shared: Arc<Shared>,
    _accepting: AbortOnDropHandle<()>,
}

/// Where the messages of one topic go.
struct Route {
    sender: EventSender,
    /// The connection from which the last message with this topic came.
    connection: Option<u64>,
    /// Whether the source considers the engine connected.
    is_up: bool,
}

struct Shared {
    routes: Mutex<HashMap<Bytes, Route>>,
    unknown_topic_messages: Arc<AtomicU64>,
    max_message_bytes: usize,
}

enum Listener {
    Tcp(TcpListener),
    Unix(UnixListener),
}

impl BoundSocket {
    async fn bind(
        endpoint: &Endpoint,
        limits: Limits,
        unknown_topic_messages: Arc<AtomicU64>,
    ) -> io::Result<Arc<Self>> {
        let listener = match endpoint {
            Endpoint::Tcp { host, port } => {
                let host = if host == "*" { "0.0.0.0" } else { host.as_str() };
                Listener::Tcp(TcpListener::bind((host, *port)).await?)
            }
            Endpoint::Ipc { path } => Listener::Unix(bind_unix(Path::new(path))?),
        };
        let shared = Arc::new(Shared {
            routes: Mutex::default(),
            unknown_topic_messages,
            max_message_bytes: limits.max_message_bytes,
        });
        let accepting = AbortOnDropHandle::new(tokio::spawn(accept(listener, shared.clone())));
        Ok(Arc::new(Self {
            shared,
            _accepting: accepting,
        }))
    }
}

/// Binds a path. Replaces only a socket on which nobody listens, as a process that has ended leaves it.
fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    if let Ok(existing) = path.symlink_metadata() {
        if !existing.file_type().is_socket() {
            let problem = "a file that isn't a socket has this path; move the file, or choose another path";
            return Err(io::Error::new(io::ErrorKind::AlreadyExists, problem));
        }
        let connected = std::os::unix::net::UnixStream::connect(path);
        if connected.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused) {
            std::fs::remove_file(path)?;
        }
    }
    UnixListener::bind(path)
}

async fn accept(listener: Listener, shared: Arc<Shared>) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    let mut tasks = tokio::task::JoinSet::new();
    let mut id = 0u64;
    loop {
        while tasks.try_join_next().is_some() {}
        let Ok(slot) = slots.clone().acquire_owned().await else {
            return;
        };
        id += 1;
        let shared = shared.clone();
        let max = shared.max_message_bytes;
        let accepted = match &listener {
            Listener::Tcp(tcp) => tcp.accept().await.map(|(stream, _)| {
                // Fails if the engine has closed the connection, which is noticed below.
                let _ = set_tcp_options(&stream);
                tasks.spawn(async move {
                    if let Ok(connection) = Connection::accept(stream, SocketType::Sub, max).await {
                        serve(connection, id, &shared).await;
                    }
                    drop(slot);
                });
            }),
            Listener::Unix(unix) => unix.accept().await.map(|(stream, _)| {
                tasks.spawn(async move {
                    if let Ok(connection) = Connection::accept(stream, SocketType::Sub, max).await {
                        serve(connection, id, &shared).await;
                    }
                    drop(slot);
                });
            }),
        };
        if let Err(error) = accepted {
            tracing::debug!(%error, "could not accept an engine's connection");
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    }
}

/// Passes the messages of one connection to the sources with matching topics.
async fn serve(mut connection: Connection, id: u64, shared: &Shared) {
    if connection.subscribe(b"").await.is_err() {
        return;
    }
    shared.announce_connection().await;
    let mut topics: Vec<Bytes> = Vec::new();
    let error = loop {
        let frames = match connection.next().await {
            Ok(Item::Message(frames)) => frames,
            Ok(Item::Oversized { .. }) => {
                // The message's topic is unknown. The source notices the gap in the sequence numbers.
                shared.unknown_topic_messages.fetch_add(1, Ordering::Relaxed);
                continue;
            }
            Ok(Item::Command(_)) => continue,
            Err(error) => break error,
        };
        let Some(topic) = frames.first().cloned() else { continue };
        let Some((sender, is_new_connection)) = shared.route(&topic, id) else {
            shared.unknown_topic_messages.fetch_add(1, Ordering::Relaxed);
            continue;
        };
        if is_new_connection {
            if topics.len() >= MAX_TOPICS_PER_CONNECTION {
                break ZmtpError::Malformed("one connection uses too many topics");
            }
            if !topics.contains(&topic) {
                // A copy, because `topic` is a slice that would keep the whole message in memory.
                topics.push(Bytes::copy_from_slice(&topic));
            }
            sender.event(SocketEvent::Connected).await;
        }
        sender.message(frames).await;
    };
    for topic in topics {
        if let Some(sender) = shared.disconnect(&topic, id) {
            sender.event(SocketEvent::Lost(ZmtpError::Closed)).await;
        }
    }
    tracing::debug!(%error, "an engine's event connection closed");
}

impl Shared {
    /// The source for messages of `topic`, and whether the last message came from another connection than `id`.
    fn route(&self, topic: &Bytes, id: u64) -> Option<(EventSender, bool)> {
        let mut routes = self.routes.lock();
        let route = routes.get_mut(topic)?;
        let is_new_connection = route.connection != Some(id);
        route.connection = Some(id);
        route.is_up = true;
        Some((route.sender.clone(), is_new_connection))
    }

    /// Marks the source of `topic` as disconnected, unless the source has received messages from a newer connection.
    fn disconnect(&self, topic: &Bytes, id: u64) -> Option<EventSender> {
        let mut routes = self.routes.lock();
        let route = routes.get_mut(topic).filter(|route| route.connection == Some(id))?;
        route.connection = None;
        route.is_up = false;
        Some(route.sender.clone())
    }

    /// Informs all disconnected sources that an engine has connected. The topic is unknown until the first message, so
    /// the engine may belong to any of these sources.
    async fn announce_connection(&self) {
        let senders: Vec<EventSender> = {
            let mut routes = self.routes.lock();
            let down = routes.values_mut().filter(|route| !route.is_up);
            down.map(|route| {
                route.is_up = true;
                route.sender.clone()
            })
            .collect()
        };
        for sender in senders {
            sender.event(SocketEvent::Connected).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn binding_replaces_only_an_abandoned_socket() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        std::fs::write(path("file"), "mine").unwrap();
        std::os::unix::fs::symlink(path("missing"), path("link")).unwrap();
        let _datagrams = std::os::unix::net::UnixDatagram::bind(path("datagrams")).unwrap();
        let _listening = bind_unix(&path("listening")).unwrap();
        drop(bind_unix(&path("abandoned")).unwrap());

        for name in ["file", "link", "datagrams", "listening"] {
            assert!(bind_unix(&path(name)).is_err(), "{name}");
        }
        assert_eq!(std::fs::read(path("file")).unwrap(), b"mine");
        bind_unix(&path("abandoned")).unwrap();
    }
}
