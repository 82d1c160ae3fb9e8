//! Keeps the last applied entries in memory, in one bounded buffer for all feed subscribers.
//!
//! The node stores only the position of each subscriber, so that a slow one needs no memory of its own. A subscriber
//! that falls behind the buffer is disconnected, and starts again from a snapshot.

use std::collections::VecDeque;

use bytes::Bytes;
use cairn_raft_store::{AppliedEntry, Observer};
use parking_lot::Mutex;
use tokio::sync::watch;

/// Size of all commands in the buffer, in bytes: about three seconds at the highest measured rate.
const BUFFER_BYTES_MAX: usize = 64 << 20;
/// Entries in the buffer: a quarter of an hour at one entry every 10 ms.
const BUFFER_ENTRIES_MAX: usize = 90_000;

/// An applied entry, as it is sent to subscribers.
#[derive(Clone, Debug)]
pub(crate) struct FeedEntry {
    pub(crate) index: u64,
    /// `None` for entries without a command.
    pub(crate) command: Option<Bytes>,
    /// Digest of the state after this entry.
    digest: u64,
}

struct Buffer {
    /// Log position and digest of the state before the first entry.
    floor: (u64, u64),
    entries: VecDeque<FeedEntry>,
    bytes: usize,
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
            epoch: 0,
        };
        Self {
            buffer: Mutex::new(buffer),
            applied: watch::Sender::new(0),
        }
    }
}

impl FeedLog {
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
            let size = entry.command.as_ref().map_or(0, Bytes::len);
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
                // The entry doesn't follow the buffered ones: it is the first one after a start.
                buffer.entries.clear();
                buffer.bytes = 0;
                buffer.epoch += u64::from(last != 0);
                buffer.floor = (index, entry.digest);
            } else {
                buffer.bytes += entry.command.as_ref().map_or(0, Bytes::len);
                buffer.entries.push_back(entry);
            }
            while buffer.bytes > BUFFER_BYTES_MAX || buffer.entries.len() > BUFFER_ENTRIES_MAX {
                let Some(evicted) = buffer.entries.pop_front() else {
                    break;
                };
                buffer.bytes -= evicted.command.as_ref().map_or(0, Bytes::len);
                buffer.floor = (evicted.index, evicted.digest);
            }
        }
        self.applied.send_replace(index);
    }
}

impl Observer for FeedLog {
    fn applied(&self, entry: &AppliedEntry<'_>) {
        let command = entry.command.map(|(bytes, _, _)| bytes.clone());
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
        let log = FeedLog::default();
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
        let log = log(&[BUFFER_BYTES_MAX / 2, BUFFER_BYTES_MAX / 2, 10]);
        assert!(matches!(log.after(10, 1), Next::Evicted));
        assert!(matches!(log.after(11, 1), Next::Entries(_, 12)));
        assert!(log.confirms(11, 101) && log.reaches(11) && !log.reaches(10));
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
