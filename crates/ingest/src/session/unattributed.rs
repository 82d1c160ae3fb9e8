//! Messages of an engine without a replay socket, since the last reconnect. The messages may come from a new process,
//! which only the process start time reveals.

use crate::{EventBatch, Millis};

/// After this time the start time would have shown a new process.
const KEPT_MS: u64 = 10_000;
/// Most messages that are kept, and most tokens in total: 32 MiB.
const MAX_MESSAGES: usize = 4 << 10;
const MAX_TOKENS: usize = 8 << 20;

/// Copies of the unattributed messages, oldest first.
#[derive(Debug, Default)]
pub(crate) struct Unattributed {
    messages: Vec<EventBatch>,
    tokens: usize,
    /// When the first message arrived.
    since: Option<Millis>,
}

impl Unattributed {
    /// Keeps a copy of a message. Returns `false`, and forgets all, once the messages are too many, or old enough to
    /// belong to the known process.
    pub(crate) fn keep(&mut self, now: Millis, batch: &EventBatch) -> bool {
        self.since.get_or_insert(now);
        self.tokens += batch.weight();
        if self.is_old(now) || self.messages.len() >= MAX_MESSAGES || self.tokens > MAX_TOKENS {
            *self = Self::default();
            return false;
        }
        self.messages.push(batch.clone());
        true
    }

    /// Takes the messages, because a new process has just been noticed. Empty if the messages are too old to come from
    /// that process.
    pub(crate) fn take(&mut self, now: Millis) -> Vec<EventBatch> {
        let kept = std::mem::take(self);
        if kept.is_old(now) { Vec::new() } else { kept.messages }
    }

    fn is_old(&self, now: Millis) -> bool {
        self.since.is_some_and(|since| now.since(since) >= KEPT_MS)
    }
}
