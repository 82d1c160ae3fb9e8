//! Reads an engine's own hash of a block from KV events.

use std::time::Duration;

use cairn_ingest::EngineEvent;

use super::EventSockets;
use crate::config::Limits;
use crate::events::{SocketEvent, Subscription, connect};
use crate::wire;
use crate::zmtp::Endpoint;

/// Longest wait for the connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// An engine's socket sends messages some milliseconds after the subscription has arrived.
const SETTLE: Duration = Duration::from_millis(100);

/// A subscription to the events of one rank.
pub struct BlockWatch(Subscription);

impl BlockWatch {
    /// Subscribes. `None` if the socket can't be reached from here.
    pub async fn start(at: &EventSockets) -> Option<Self> {
        let mut events = connect(Endpoint::parse(&at.endpoint).ok()?, Limits::default());
        match tokio::time::timeout(CONNECT_TIMEOUT, events.next()).await {
            Ok(Some(SocketEvent::Connected)) => {
                tokio::time::sleep(SETTLE).await;
                Some(Self(events))
            }
            Ok(_) | Err(_) => None,
        }
    }

    /// The hash of the first block of a prompt that begins with `tokens`. `None` if no event about that block arrives
    /// within `limit`.
    pub async fn first_hash(mut self, tokens: &[u32], limit: Duration) -> Option<u64> {
        let search = async {
            loop {
                let SocketEvent::Message(message) = self.0.next().await? else {
                    continue;
                };
                let Ok(frames) = wire::live_frames(&message.frames) else {
                    continue;
                };
                let stored = wire::decode(frames.seq, frames.payload).events.into_iter();
                let first = stored.filter_map(|event| match event {
                    EngineEvent::Stored(stored) if stored.parent.is_none() => Some(stored),
                    EngineEvent::Stored(_) | EngineEvent::Removed(_) | EngineEvent::Cleared => None,
                });
                let is_prompt = |stored: &[u32]| {
                    let compared = stored.len().min(tokens.len());
                    compared > 0 && stored[..compared] == tokens[..compared]
                };
                let found = first
                    .filter(|stored| is_prompt(&stored.tokens))
                    .find_map(|stored| stored.hashes.first().copied());
                if let Some(hash) = found {
                    return Some(hash.0);
                }
            }
        };
        tokio::time::timeout(limit, search).await.ok().flatten()
    }
}
