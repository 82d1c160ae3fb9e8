//! Client for an engine's replay socket, which sends recent event messages again on request.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::config::Limits;
use crate::wire::{self, ReplayFrames};
use crate::zmtp::{Connection, Endpoint, Item, SocketType, ZmtpError};

/// Maximum time between two messages of a replay. Engines send replays between scheduler steps.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Messages that can wait for the source: as many as engines keep for replays. An engine drops messages that don't fit
/// into the socket's queue, so the agent must always read quickly.
const QUEUE_MESSAGES: usize = 10_000;
/// Maximum number of messages in one replay: ten times as many as engines keep.
const MAX_MESSAGES: usize = 100_000;
/// Requests that can wait. A source normally has one request at a time.
const QUEUE_REQUESTS: usize = 4;

/// What arrives from a replay socket.
#[derive(Debug)]
pub enum ReplayEvent {
    /// A replayed message.
    Message {
        /// Sequence number of the message.
        seq: u64,
        /// Payload, not decoded yet.
        payload: Bytes,
    },
    /// A message was skipped, for this reason.
    Skipped(&'static str),
    /// The replay is complete.
    Complete,
    /// The replay failed.
    Failed(ZmtpError),
}

/// Client for one replay socket. Dropping the client closes the connection.
pub struct ReplayClient {
    requests: mpsc::Sender<u64>,
    events: mpsc::Receiver<ReplayEvent>,
    _task: AbortOnDropHandle<()>,
}

impl ReplayClient {
    /// Makes a client for the socket at `endpoint`. The client connects at the first request.
    #[must_use]
    pub fn new(endpoint: Endpoint, limits: Limits) -> Self {
        let (requests, waiting) = mpsc::channel(QUEUE_REQUESTS);
        let (sender, events) = mpsc::channel(QUEUE_MESSAGES);
        let task = AbortOnDropHandle::new(tokio::spawn(run(endpoint, limits.max_message_bytes, waiting, sender)));
        Self {
            requests,
            events,
            _task: task,
        }
    }

    /// Requests all messages from sequence number `from` on that the engine has kept. Returns `false` if too many
    /// requests are waiting.
    #[must_use]
    pub fn request(&self, from: u64) -> bool {
        self.requests.try_send(from).is_ok()
    }

    /// Waits for the next event.
    pub async fn next(&mut self) -> Option<ReplayEvent> {
        self.events.recv().await
    }

    /// The next event, if one has already arrived.
    pub fn try_next(&mut self) -> Option<ReplayEvent> {
        self.events.try_recv().ok()
    }
}

async fn run(
    endpoint: Endpoint,
    max_message_bytes: usize,
    mut requests: mpsc::Receiver<u64>,
    events: mpsc::Sender<ReplayEvent>,
) {
    let mut connection: Option<Connection> = None;
    while let Some(from) = requests.recv().await {
        let reused = connection.is_some();
        let mut result = replay(&endpoint, max_message_bytes, &mut connection, from, &events).await;
        // A reused connection may have closed since the last request, so one failure doesn't mean that the engine is
        // down.
        if reused && matches!(result, Err(ref error) if is_lost(error)) {
            connection = None;
            result = replay(&endpoint, max_message_bytes, &mut connection, from, &events).await;
        }
        let last = match result {
            Ok(()) => ReplayEvent::Complete,
            Err(error) => {
                // Late messages of this replay must not be mistaken for the response to the next request.
                connection = None;
                ReplayEvent::Failed(error)
            }
        };
        if events.send(last).await.is_err() {
            return;
        }
    }
}

fn is_lost(error: &ZmtpError) -> bool {
    matches!(error, ZmtpError::Io(_) | ZmtpError::Closed)
}

/// Requests one replay and passes the messages on until the end marker.
async fn replay(
    endpoint: &Endpoint,
    max_message_bytes: usize,
    slot: &mut Option<Connection>,
    from: u64,
    events: &mpsc::Sender<ReplayEvent>,
) -> Result<(), ZmtpError> {
    let connection = match slot {
        Some(connection) => connection,
        None => slot.insert(Connection::connect(endpoint, SocketType::Dealer, max_message_bytes).await?),
    };
    let request = wire::replay_request(from);
    let frames: Vec<&[u8]> = request.iter().map(Vec::as_slice).collect();
    connection.send(&frames).await?;
    for _ in 0..MAX_MESSAGES {
        let item = timeout(MESSAGE_TIMEOUT, connection.next())
            .await
            .map_err(|_| ZmtpError::Timeout(u64::try_from(MESSAGE_TIMEOUT.as_millis()).unwrap_or(u64::MAX)))??;
        let event = match &item {
            Item::Message(frames) => match wire::replay_frames(frames) {
                Ok(ReplayFrames::End) => return Ok(()),
                Ok(ReplayFrames::Batch { seq, .. }) => {
                    // The payload is the last frame. Cloning copies no bytes.
                    ReplayEvent::Message {
                        seq,
                        payload: frames.last().cloned().unwrap_or_default(),
                    }
                }
                Err(_) => ReplayEvent::Skipped("invalid frames"),
            },
            Item::Oversized { .. } => ReplayEvent::Skipped("larger than limits.max_message_bytes"),
            Item::Command(_) => continue,
        };
        if events.send(event).await.is_err() {
            return Err(ZmtpError::Closed);
        }
    }
    Err(ZmtpError::Malformed("the replay has too many messages"))
}
