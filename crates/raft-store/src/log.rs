//! openraft's log storage over a [`LogEngine`], with the newest entries cached in memory.

use std::collections::VecDeque;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{AnyError, LogState, OptionalSend, RaftLogReader, StorageIOError};
use parking_lot::Mutex;

use crate::codec::{CodecError, Reader, Writer};
use crate::consensus::OpenError;
use crate::engine::{EngineError, LogEngine, Record};
use crate::types::{Entry, LogId, StorageError, TypeConfig, Vote};

const VOTE: &str = "vote";
const COMMITTED: &str = "committed";
const PURGED: &str = "purged";
/// Size of the cache of decoded entries in bytes. Replication and apply read from the cache instead of from disk. The
/// cache holds two seconds of a thousand busy workers' changes.
const CACHE_BYTES_MAX: usize = 8 << 20;
/// Bytes of entries in one append message, well below the message size limit of the transport.
const READ_BYTES_MAX: usize = 2 << 20;
/// Memory that a cached entry takes in addition to the command, in bytes.
const ENTRY_BYTES: usize = 96;

/// The log of one Raft group; clones share the state.
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<Shared>,
}

/// A handle that doesn't keep the log open.
#[derive(Clone, Default)]
pub(crate) struct WeakLog(Weak<Shared>);

impl WeakLog {
    pub(crate) fn upgrade(&self) -> Option<LogStore> {
        self.0.upgrade().map(|shared| LogStore { shared })
    }

    /// Whether every other handle was dropped, so that the database is closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.strong_count() == 0
    }
}

struct Shared {
    engine: Arc<dyn LogEngine>,
    cache: Mutex<Cache>,
    appended: AtomicU64,
    purge: Mutex<PurgeLimit>,
    /// A write failed because the disk is full.
    disk_full: AtomicBool,
}

impl Shared {
    /// Remembers that the disk is full, and passes the result on.
    fn note(&self, result: Result<(), EngineError>) -> Result<(), EngineError> {
        if matches!(result, Err(EngineError::Full { .. })) {
            self.disk_full.store(true, Ordering::SeqCst);
        }
        result
    }
}

/// Keeps log records until the snapshot that replaces them is on disk.
///
/// When a follower receives a snapshot, openraft 0.9 purges the log while the state machine still installs the
/// snapshot. A node killed in between would have neither.
#[derive(Default)]
struct PurgeLimit {
    /// Last log position that the snapshot on disk covers; `None`: nothing limits purges.
    covered: Option<u64>,
    /// A purge beyond `covered`, done once a snapshot covers that position.
    waiting: Option<LogId>,
}

#[derive(Default)]
struct Cache {
    entries: VecDeque<(Entry, usize)>,
    bytes: usize,
}

impl Cache {
    fn push(&mut self, entry: Entry, bytes: usize) {
        if self
            .entries
            .back()
            .is_some_and(|(last, _)| last.log_id.index + 1 != entry.log_id.index)
        {
            self.clear();
        }
        self.entries.push_back((entry, bytes));
        self.bytes += bytes;
        while self.bytes > CACHE_BYTES_MAX && self.entries.len() > 1 {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some((_, bytes)) = self.entries.pop_front() {
            self.bytes -= bytes;
        }
    }

    fn truncate(&mut self, from: u64) {
        while self.entries.back().is_some_and(|(last, _)| last.log_id.index >= from) {
            if let Some((_, bytes)) = self.entries.pop_back() {
                self.bytes -= bytes;
            }
        }
    }

    fn purge(&mut self, upto: u64) {
        while self
            .entries
            .front()
            .is_some_and(|(first, _)| first.log_id.index <= upto)
        {
            self.pop_front();
        }
    }

    fn clear(&mut self) {
        self.entries.clear();
        self.bytes = 0;
    }

    /// Entries of `from..to` up to the end of the cache; `None` if `from` isn't cached.
    fn read(&self, from: u64, to: u64, bytes_max: usize) -> Option<Vec<Entry>> {
        let first = self.entries.front()?.0.log_id.index;
        let start = usize::try_from(from.checked_sub(first)?).ok()?;
        if start >= self.entries.len() {
            return None;
        }
        let mut found = Vec::new();
        let mut bytes = 0;
        for (entry, size) in self.entries.range(start..) {
            if entry.log_id.index >= to || (bytes > 0 && bytes + size > bytes_max) {
                break;
            }
            bytes += size;
            found.push(entry.clone());
        }
        Some(found)
    }
}

fn read_failed(error: &(impl std::error::Error + 'static)) -> StorageError {
    StorageIOError::read_logs(AnyError::new(error)).into()
}

fn write_failed(error: &EngineError) -> StorageError {
    StorageIOError::write_logs(AnyError::new(error)).into()
}

impl LogStore {
    /// Opens the log in an engine: finishes an interrupted purge and checks every record.
    ///
    /// # Errors
    /// The log is damaged or can't be read.
    pub fn open(engine: Arc<dyn LogEngine>) -> Result<Self, OpenError> {
        let log = Self {
            shared: Arc::new(Shared {
                engine,
                cache: Mutex::default(),
                appended: AtomicU64::new(0),
                purge: Mutex::default(),
                disk_full: AtomicBool::new(false),
            }),
        };
        let purged = log.purged()?.map(|id| id.index);
        log.shared.engine.recover(purged)?;
        Ok(log)
    }

    /// Reports that the snapshot on disk covers the log up to `index`. From the first call on, purges wait for that.
    ///
    /// Blocks while performing a purge that waited for this snapshot.
    pub(crate) fn snapshot_on_disk(&self, index: u64) -> Result<(), EngineError> {
        let due = {
            let mut purge = self.shared.purge.lock();
            purge.covered = purge.covered.max(Some(index));
            purge.waiting.take_if(|waiting| waiting.index <= index)
        };
        due.map_or(Ok(()), |log_id| self.purge_now(&log_id))
    }

    /// Whether a write failed because the disk is full. The log must then be opened again.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.shared.disk_full.load(Ordering::SeqCst)
    }

    fn purge_now(&self, log_id: &LogId) -> Result<(), EngineError> {
        let mut writer = Writer::versioned();
        writer.log_id(log_id);
        self.shared
            .note(self.shared.engine.purge(log_id.index, PURGED, &writer.0))
    }

    pub(crate) fn downgrade(&self) -> WeakLog {
        WeakLog(Arc::downgrade(&self.shared))
    }

    /// Bytes appended since the log was opened.
    #[must_use]
    pub fn appended_bytes(&self) -> u64 {
        self.shared.appended.load(Ordering::Relaxed)
    }

    /// Size of the log on disk in bytes.
    #[must_use]
    pub fn size_on_disk(&self) -> u64 {
        self.shared.engine.size_on_disk()
    }

    /// Last purged entry.
    ///
    /// # Errors
    /// The stored value can't be read.
    pub fn purged(&self) -> Result<Option<LogId>, StorageError> {
        self.named(PURGED, Reader::log_id)
    }

    fn named<T>(
        &self,
        name: &str,
        read: impl FnOnce(&mut Reader) -> Result<T, CodecError>,
    ) -> Result<Option<T>, StorageError> {
        let Some(bytes) = self.shared.engine.get(name).map_err(|error| read_failed(&error))? else {
            return Ok(None);
        };
        let decode = || {
            let mut reader = Reader::versioned(bytes)?;
            let value = read(&mut reader)?;
            reader.finish()?;
            Ok(value)
        };
        decode().map(Some).map_err(|error: CodecError| read_failed(&error))
    }

    /// Entries of `from..to`, up to `bytes_max` bytes and at least one; from the cache if possible.
    fn entries(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Entry>, StorageError> {
        if let Some(found) = self.shared.cache.lock().read(from, to, bytes_max) {
            return Ok(found);
        }
        let records = self
            .shared
            .engine
            .read(from, to, bytes_max)
            .map_err(|error| read_failed(&error))?;
        records
            .into_iter()
            .map(|record| decode(record).map_err(|error| read_failed(&error)))
            .collect()
    }
}

fn decode(record: Record) -> Result<Entry, CodecError> {
    let mut reader = Reader::versioned(record.value)?;
    let entry = reader.entry()?;
    reader.finish()?;
    if entry.log_id.index != record.index {
        return Err(CodecError::Invalid("the log position of an entry"));
    }
    Ok(entry)
}

fn half_open(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(last) => last + 1,
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + std::fmt::Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let (mut from, to) = half_open(&range);
        let mut all = Vec::new();
        while from < to {
            let part = self.entries(from, to, READ_BYTES_MAX)?;
            let Some(last) = part.last() else { break };
            from = last.log_id.index + 1;
            all.extend(part);
        }
        Ok(all)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        self.entries(start, end, READ_BYTES_MAX)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let last_purged_log_id = self.purged()?;
        let last = match self.shared.engine.bounds().map_err(|error| read_failed(&error))? {
            Some((_, last)) => self
                .entries(last, last + 1, usize::MAX)?
                .first()
                .map(|entry| entry.log_id),
            None => None,
        };
        Ok(LogState {
            last_purged_log_id,
            last_log_id: last.max(last_purged_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let mut writer = Writer::versioned();
        writer.vote(vote);
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let shared = self.shared.clone();
        self.shared.engine.put(
            VOTE,
            &writer.0,
            Box::new(move |result| {
                let _ = sender.send(shared.note(result));
            }),
        );
        let failed =
            |error: &(dyn std::error::Error + 'static)| StorageIOError::write_vote(AnyError::from_dyn(error, None));
        match receiver.await {
            Ok(result) => result.map_err(|error| failed(&error).into()),
            Err(error) => Err(failed(&error).into()),
        }
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        self.named(VOTE, Reader::vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        let mut writer = Writer::versioned();
        writer.maybe_log_id(committed.as_ref());
        let saved = self.shared.engine.put_lazily(COMMITTED, &writer.0);
        self.shared.note(saved).map_err(|error| write_failed(&error))
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.named(COMMITTED, Reader::maybe_log_id)?.flatten())
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut records = Vec::new();
        {
            let mut cache = self.shared.cache.lock();
            for entry in entries {
                let mut writer = Writer::versioned();
                writer.entry(&entry);
                let bytes = writer.0.len();
                self.shared.appended.fetch_add(bytes as u64, Ordering::Relaxed);
                records.push(Record {
                    index: entry.log_id.index,
                    value: writer.0.into(),
                });
                cache.push(entry, bytes + ENTRY_BYTES);
            }
        }
        let shared = self.shared.clone();
        let done = move |result: Result<(), EngineError>| {
            callback.log_io_completed(shared.note(result).map_err(io::Error::other));
        };
        self.shared.engine.append(&records, Box::new(done));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.shared.cache.lock().truncate(log_id.index);
        let shared = self.shared.clone();
        blocking(move || shared.note(shared.engine.truncate(log_id.index))).await
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.shared.cache.lock().purge(log_id.index);
        {
            let mut purge = self.shared.purge.lock();
            if purge.covered.is_some_and(|covered| log_id.index > covered) {
                purge.waiting = purge.waiting.max(Some(log_id));
                return Ok(());
            }
        }
        let log = self.clone();
        blocking(move || log.purge_now(&log_id)).await
    }
}

/// Runs a write that blocks on the disk outside the async worker threads.
async fn blocking(write: impl FnOnce() -> Result<(), EngineError> + Send + 'static) -> Result<(), StorageError> {
    match tokio::task::spawn_blocking(write).await {
        Ok(result) => result.map_err(|error| write_failed(&error)),
        Err(error) => Err(StorageIOError::write_logs(AnyError::new(&error)).into()),
    }
}
