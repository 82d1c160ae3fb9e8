//! Remembers the last applied messages, to distinguish a duplicate from a message of a restarted engine.

/// How many messages are remembered: more than any reordering or any overlap of replayed and live messages.
const MAX_RECENT: usize = 256;

/// Sequence numbers and content hashes of the last applied messages.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recent {
    /// A ring: ascending from `oldest` to the end, then from the start.
    messages: Vec<(u64, u64)>,
    /// Position that the next message overwrites once the ring is full.
    oldest: usize,
}

impl Recent {
    pub(crate) fn push(&mut self, seq: u64, content: u64) {
        if self.messages.len() < MAX_RECENT {
            return self.messages.push((seq, content));
        }
        self.messages[self.oldest] = (seq, content);
        self.oldest = (self.oldest + 1) % MAX_RECENT;
    }

    /// Content hash of a message, if remembered.
    pub(crate) fn content(&self, seq: u64) -> Option<u64> {
        let message = self.messages.iter().find(|(s, _)| *s == seq)?;
        Some(message.1)
    }

    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }

    /// Sequence numbers and content hashes, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let (later, earlier) = self.messages.split_at(self.oldest);
        earlier.iter().chain(later).copied()
    }
}
