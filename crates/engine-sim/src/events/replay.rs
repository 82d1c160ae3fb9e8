//! The replay buffer and the replay socket of a rank.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use zeromq::{RouterSocket, SocketRecv, SocketSend, ZmqMessage};

/// Time to send one message of a reply. A slower client gets no further messages of this reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Sequence number that marks the end of a reply.
const END: [u8; 8] = [0xff; 8];

/// The most recent batches with their sequence numbers.
#[derive(Clone)]
pub struct ReplayBuffer {
    batches: Arc<Mutex<VecDeque<(u64, Bytes)>>>,
    capacity: usize,
}

impl ReplayBuffer {
    /// Creates a buffer for `capacity` batches.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self {
            batches: Arc::default(),
            capacity,
        }
    }

    /// Adds a batch. A full buffer drops the oldest batch.
    pub fn push(&self, seq: u64, payload: Bytes) {
        let mut batches = self.batches.lock();
        if batches.len() >= self.capacity {
            batches.pop_front();
        }
        batches.push_back((seq, payload));
    }

    /// Returns the batches with sequence number `seq` or higher, oldest first.
    #[must_use]
    pub fn since(&self, seq: u64) -> Vec<(u64, Bytes)> {
        self.batches
            .lock()
            .iter()
            .filter(|(at, _)| *at >= seq)
            .cloned()
            .collect()
    }

    /// Removes all batches, as if displaced by newer batches.
    pub fn clear(&self) {
        self.batches.lock().clear();
    }
}

/// Serves replay requests until the task is cancelled.
///
/// A request is `[peer, empty, seq]`. The reply is one message per batch and an end marker. `topic` is `Some` for
/// engine versions whose replies include the topic frame.
pub(super) async fn serve(mut socket: RouterSocket, buffer: ReplayBuffer, topic: Option<Bytes>) {
    while let Ok(request) = socket.recv().await {
        let frames = request.into_vec();
        let [peer, between @ .., seq] = frames.as_slice() else {
            continue;
        };
        let Ok(seq) = <[u8; 8]>::try_from(seq.as_ref()) else {
            tracing::debug!("ignored a replay request without an 8-byte sequence number");
            continue;
        };
        // A DEALER socket may omit the delimiter. The reply then has none either.
        let delimiter = between.first().cloned();
        let head = |tail: Vec<Bytes>| {
            let frames = [Some(peer.clone()), delimiter.clone()]
                .into_iter()
                .flatten()
                .chain(tail);
            ZmqMessage::try_from(frames.collect::<Vec<_>>()).ok()
        };
        let batches = buffer.since(u64::from_be_bytes(seq)).into_iter();
        let batches =
            batches.map(|(seq, payload)| (Bytes::copy_from_slice(&seq.to_be_bytes()), topic.clone(), payload));
        let end = (
            Bytes::from_static(&END),
            topic.as_ref().map(|_| Bytes::new()),
            Bytes::new(),
        );
        for (seq, topic, payload) in batches.chain([end]) {
            let Some(message) = head([topic, Some(seq), Some(payload)].into_iter().flatten().collect()) else {
                break;
            };
            match tokio::time::timeout(REPLY_TIMEOUT, socket.send(message)).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(_) => break,
            }
        }
    }
}
