//! Clients for engines' event and replay sockets, with bounded memory for received messages. The agent connects to an
//! engine's event socket, or listens and the engine connects.

mod bound_sockets;
mod replay;
mod subscriber;

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use crate::zmtp::ZmtpError;

pub use bound_sockets::BoundSockets;
pub use replay::{ReplayClient, ReplayEvent};
pub use subscriber::connect;

/// Maximum number of messages that wait for a source. The total size is limited separately.
const QUEUE_MESSAGES: usize = 4096;
/// The size limit is counted in units of this many bytes, because a semaphore takes 32-bit numbers.
const SIZE_UNIT: usize = 1024;

/// What happens on an event socket.
#[derive(Debug)]
pub enum SocketEvent {
    /// The engine is connected. Earlier messages may have been missed.
    Connected,
    /// One message.
    Message(RawMessage),
    /// A message was skipped, for this reason.
    Skipped(&'static str),
    /// The connection was lost or couldn't be made.
    Lost(ZmtpError),
}

/// One message that isn't decoded yet. The message counts towards the size limit until dropped.
#[derive(Debug)]
pub struct RawMessage {
    /// The frames of the message.
    pub frames: Vec<Bytes>,
    _size: OwnedSemaphorePermit,
}

/// Receives the messages of one engine rank. Dropping this value ends the subscription.
pub struct Subscription {
    events: mpsc::Receiver<SocketEvent>,
    // Dropping the guard stops the socket's task or detaches the source from a bound socket.
    _guard: Box<dyn Send + Sync>,
}

impl Subscription {
    /// Waits for the next event; `None` after the socket's task has ended.
    pub async fn next(&mut self) -> Option<SocketEvent> {
        self.events.recv().await
    }

    /// The next event, if one has already arrived.
    pub fn try_next(&mut self) -> Option<SocketEvent> {
        self.events.try_recv().ok()
    }
}

/// Passes the events of a socket to one source; cheap to clone.
#[derive(Clone)]
struct EventSender {
    events: mpsc::Sender<SocketEvent>,
    /// Free space for messages, in units of [`SIZE_UNIT`].
    free: Arc<Semaphore>,
    capacity: u32,
}

impl EventSender {
    fn new(max_queued_bytes: usize) -> (Self, mpsc::Receiver<SocketEvent>) {
        let (events, receiver) = mpsc::channel(QUEUE_MESSAGES);
        let capacity = u32::try_from(max_queued_bytes / SIZE_UNIT).unwrap_or(u32::MAX).max(1);
        let free = Arc::new(Semaphore::new(capacity as usize));
        (Self { events, free, capacity }, receiver)
    }

    /// Passes a message on, after waiting until the message fits into the size limit. Returns `false` if the source no
    /// longer exists.
    async fn message(&self, frames: Vec<Bytes>) -> bool {
        let bytes: usize = frames.iter().map(Bytes::len).sum();
        let units = u32::try_from(bytes / SIZE_UNIT + 1)
            .unwrap_or(u32::MAX)
            .min(self.capacity);
        match self.free.clone().acquire_many_owned(units).await {
            Ok(size) => {
                self.event(SocketEvent::Message(RawMessage { frames, _size: size }))
                    .await
            }
            Err(_) => false,
        }
    }

    async fn event(&self, event: SocketEvent) -> bool {
        self.events.send(event).await.is_ok()
    }
}
