//! Keeps the last applied entries in memory, in one bounded buffer for all feed subscribers.
//!
//! The node stores only the position of each subscriber, so that a slow subscriber needs no extra memory. A subscriber
//! that falls behind the buffer is disconnected, and starts again from a snapshot.

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_raft_store::{AppliedEntry, Observer};
use parking_lot::Mutex;
use tokio::sync::watch;

/// Size of the buffer of a small index, in bytes: four seconds of a thousand busy workers' changes.
const BUFFER_BYTES_MIN: usize = 16 << 20;
/// Size of the buffer of a large index, in bytes: about three seconds at the highest measured rate.
const BUFFER_BYTES_MAX: usize = 64 << 20;
/// Size of a block in a snapshot, in bytes.
const SNAPSHOT_BYTES_PER_BLOCK: usize = 8;
/// Memory that an entry takes in addition to the command, in bytes.
const ENTRY_BYTES: usize = 128;

/// An applied entry, as sent to subscribers.
#[derive(Clone, Debug)]
pub(crate) struct FeedEntry {
    pub(crate) index: u64,
    /// `None` for entries without a command.
    pub(crate) command: Option<Bytes>,
    /// Digest of the state after this entry.
    digest: u64,
}

impl FeedEntry {
    fn command_bytes(&self) -> usize {
        self.command.as_ref().map_or(0, Bytes::len)
    }
}

struct Buffer {
    /// Log position and digest of the state before the first entry.
    floor: (u64, u64),
    entries: VecDeque<FeedEntry>,
    bytes: usize,
    bytes_max: usize,
    /// Incremented each time a snapshot replaces the state.
    epoch: u64,
}

/// What a subscriber gets next.
#[derive(Debug)]
pub(crate) enum Next {
    /// Entries, and the log position up to which the subscriber is then complete.
    Entries(Vec<FeedEntry>, u64),
    /// Nothing: the subscriber is up to date.
    Nothing,
    /// The next entries aren't in the buffer anymore.
    Evicted,
}

/// The buffer; an [`Observer`] of the replicated state.
pub(crate) struct FeedLog {
    buffer: Mutex<Buffer>,
    applied: watch::Sender<u64>,
}

impl Default for FeedLog {
    fn default() -> Self {
        let buffer = Buffer {
            floor: (0, 0),
            entries: VecDeque::new(),
            bytes: 0,
            bytes_max: BUFFER_BYTES_MIN,
            epoch: 0,
        };
        Self {
            buffer: Mutex::new(buffer),
            applied: watch::Sender::new(0),
        }
    }
}

impl FeedLog {
    /// Adapts the buffer to an index with this number of blocks. A longer history than a snapshot would save no transfer.
    pub(crate) fn resize_for(&self, blocks: u64) {
        let blocks = usize::try_from(blocks).unwrap_or(usize::MAX);
        let snapshot_bytes = blocks.saturating_mul(SNAPSHOT_BYTES_PER_BLOCK);
        self.buffer.lock().bytes_max = snapshot_bytes.clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX);
    }

    /// Changes with each applied entry.
    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.applied.subscribe()
    }

    /// Log position of the last applied entry.
    pub(crate) fn applied(&self) -> u64 {
        *self.applied.borrow()
    }

    /// Number of snapshots that replaced the state. A subscriber must start again after each.
    pub(crate) fn epoch(&self) -> u64 {
        self.buffer.lock().epoch
    }

    /// Whether a subscriber whose state at `index` has this digest can continue from there.
    pub(crate) fn confirms(&self, index: u64, digest: u64) -> bool {
        let buffer = self.buffer.lock();
        if buffer.floor == (index, digest) {
            return true;
        }
        let Some(offset) = index.checked_sub(buffer.floor.0 + 1) else {
            return false;
        };
        let entry = usize::try_from(offset)
            .ok()
            .and_then(|offset| buffer.entries.get(offset));
        entry.is_some_and(|entry| entry.index == index && entry.digest == digest)
    }

    /// Whether all entries after `index` are in the buffer.
    pub(crate) fn reaches(&self, index: u64) -> bool {
        index >= self.buffer.lock().floor.0
    }

    /// The entries after `index`, up to `bytes_max` bytes and at least one.
    pub(crate) fn after(&self, index: u64, bytes_max: usize) -> Next {
        let buffer = self.buffer.lock();
        let Some(offset) = index.checked_sub(buffer.floor.0) else {
            return Next::Evicted;
        };
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        if offset >= buffer.entries.len() {
            return Next::Nothing;
        }
        let mut bytes = 0;
        let mut upto = index;
        let mut found = Vec::new();
        for entry in buffer.entries.range(offset..) {
            let size = entry.command_bytes();
            if bytes > 0 && bytes + size > bytes_max {
                break;
            }
            bytes += size;
            upto = entry.index;
            if entry.command.is_some() {
                found.push(entry.clone());
            }
        }
        Next::Entries(found, upto)
    }

    fn push(&self, entry: FeedEntry) {
        let index = entry.index;
        {
            let mut buffer = self.buffer.lock();
            let last = buffer.entries.back().map_or(buffer.floor.0, |last| last.index);
            if last + 1 != index {
                // The first entry after a start doesn't follow the buffered entries.
                buffer.entries.clear();
                buffer.bytes = 0;
                buffer.epoch += u64::from(last != 0);
                buffer.floor = (index, entry.digest);
            } else {
                buffer.bytes += entry.command_bytes() + ENTRY_BYTES;
                buffer.entries.push_back(entry);
            }
            while buffer.bytes > buffer.bytes_max {
                let Some(evicted) = buffer.entries.pop_front() else {
                    break;
                };
                buffer.bytes -= evicted.command_bytes() + ENTRY_BYTES;
                buffer.floor = (evicted.index, evicted.digest);
            }
        }
        self.applied.send_replace(index);
    }
}

impl Observer for FeedLog {
    fn applied(&self, entry: &AppliedEntry<'_>) {
        // A clone would keep the larger allocation that the command was encoded or received in.
        let command = entry.command.map(|(bytes, _, _)| Bytes::copy_from_slice(bytes));
        self.push(FeedEntry {
            index: entry.index,
            command,
            digest: entry.digest,
        });
    }

    fn installed(&self, index: u64, digest: u64) {
        {
            let mut buffer = self.buffer.lock();
            buffer.entries.clear();
            buffer.bytes = 0;
            buffer.floor = (index, digest);
            buffer.epoch += 1;
        }
        self.applied.send_replace(index);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log(bytes: &[usize]) -> FeedLog {
        log_of_index(0, bytes)
    }

    fn log_of_index(blocks: u64, bytes: &[usize]) -> FeedLog {
        let log = FeedLog::default();
        log.resize_for(blocks);
        log.installed(10, 100);
        for (i, bytes) in (11u64..).zip(bytes) {
            let command = (*bytes > 0).then(|| Bytes::from(vec![0; *bytes]));
            log.push(FeedEntry {
                index: i,
                command,
                digest: 90 + i,
            });
        }
        log
    }

    #[test]
    fn subscriber_resumes_only_if_index_and_digest_match() {
        let log = log(&[1, 0, 1]);
        for (index, digest) in [(10, 100), (11, 101), (12, 102), (13, 103)] {
            assert!(log.confirms(index, digest));
            assert!(!log.confirms(index, digest + 1));
        }
        assert!(!log.confirms(9, 99) && !log.confirms(14, 104) && !log.confirms(0, 0));
    }

    #[test]
    fn entries_without_a_command_only_advance_the_position() {
        let log = log(&[5, 0, 5, 5]);
        let Next::Entries(entries, upto) = log.after(10, 10) else {
            panic!()
        };
        assert_eq!(
            (entries.iter().map(|e| e.index).collect::<Vec<_>>(), upto),
            (vec![11, 13], 13)
        );
        let Next::Entries(entries, upto) = log.after(11, 1) else {
            panic!()
        };
        assert_eq!((entries.len(), upto), (1, 13), "at least one entry is returned");
        assert!(matches!(log.after(14, 10), Next::Nothing));
        assert!(matches!(log.after(9, 10), Next::Evicted));
    }

    #[test]
    fn oldest_entries_are_evicted_above_the_size_limit() {
        for (blocks, mib) in [(0, 16), (4 << 20, 32), (u64::MAX, 64)] {
            let log = log_of_index(blocks, &[mib << 19, mib << 19, 10]);
            assert!(matches!(log.after(10, 1), Next::Evicted));
            assert!(matches!(log.after(11, 1), Next::Entries(_, 12)));
            assert!(log.confirms(11, 101) && log.reaches(11) && !log.reaches(10));
        }
    }

    #[test]
    fn installed_snapshot_starts_a_new_epoch() {
        let log = log(&[1]);
        let before = log.epoch();
        log.installed(50, 7);
        assert_ne!(log.epoch(), before);
        assert!(log.confirms(50, 7) && matches!(log.after(11, 1), Next::Evicted));
    }
}
