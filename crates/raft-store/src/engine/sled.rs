//! The log in a sled 0.34 database, used in a way that lost no data in simulated power cuts.
//!
//! One database, one tree of records, one flusher thread, large segments, no background flush. sled's `flush` only
//! writes the data out (`sync_file_range`), so each flush is followed by an `fdatasync` of `<dir>/db`. Values are
//! stored in small parts, because sled moves large values to files that are never synced. Every value has a checksum.
//!
//! With plain `flush()`, sled 0.34 lost acknowledged entries in 60 of 60 simulated power cuts; do not use the sled 1.0
//! alphas.

mod eviction;

use std::borrow::Cow;
use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use sled::{Batch, Db, IVec, Tree};

use self::eviction::{Eviction, free_garbage};
use super::{Done, EngineError, LogEngine, Record, VALUE_BYTES_MAX};

/// Size of a database segment. Existing databases can't be opened with another value.
const SEGMENT_BYTES: usize = 8 << 20;
/// Size of sled's page cache. Small, because [`LogStore`](crate::log::LogStore) caches the entries that are usually
/// read. sled needs [`Eviction`] to keep to this size.
const CACHE_BYTES: u64 = 2 << 20;
/// Maximum number of writes that wait for a flush. openraft waits for each append, so there are few.
const FLUSHES_MAX: usize = 1024;
/// Records that are removed in one atomic batch.
const REMOVALS_PER_BATCH: usize = 4096;
/// Maximum size of one batch of removed records, in bytes. The records' pages stay in memory until the batch ends.
const REMOVAL_BYTES_PER_BATCH: usize = 4 << 20;
/// Every stored value begins with a CRC-32.
const CRC_BYTES: usize = 4;
/// How long to wait for the lock of a database that this process has just closed.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between two attempts.
const LOCK_RETRY: Duration = Duration::from_millis(20);

/// Longest part of a record under one key.
///
/// sled writes a tree leaf of more than a quarter of a segment (2 MiB) to a separate file, which is never synced. A
/// leaf has at most 16 keys, and up to 3 more after a merge, so leaves of parts stay below 1.3 MiB.
///
/// The first leaf is most at risk: that leaf also has the named values, and sled rewrites the leaf after ten changes.
const PART_BYTES: usize = 64 << 10;

/// First byte of a record's key; the big-endian log position follows.
const RECORD: u8 = 1;
/// First byte of the key of a record's second and later parts; the log position and the number of the part follow.
const PART: u8 = 2;
/// First byte of a named value's key; the name follows.
const NAMED: u8 = 0;

/// A key-value pair.
type Pair = sled::Result<(IVec, IVec)>;

/// The log of one Raft group in a sled database.
pub struct SledEngine {
    dir: PathBuf,
    tree: Tree,
    eviction: Eviction,
    db: Arc<Db>,
    flushes: Mutex<Option<SyncSender<Done>>>,
    flusher: Mutex<Option<JoinHandle<()>>>,
}

/// Opens the database. Waits for the lock if this process has just closed the same database.
fn open_when_free(config: &sled::Config) -> sled::Result<sled::Db> {
    let begun = Instant::now();
    loop {
        match config.open() {
            Err(sled::Error::Io(error))
                if error.to_string().contains("could not acquire lock") && begun.elapsed() < LOCK_TIMEOUT =>
            {
                std::thread::sleep(LOCK_RETRY);
            }
            opened => return opened,
        }
    }
}

impl SledEngine {
    /// Opens or creates the database in `dir`. Call [`LogEngine::recover`] before any other method.
    ///
    /// # Errors
    /// [`EngineError`], with cause and remedy.
    pub fn open(dir: &Path, group: u32) -> Result<Self, EngineError> {
        let config = sled::Config::new()
            .path(dir)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(CACHE_BYTES)
            .flush_every_ms(None)
            .use_compression(false)
            .print_profile_on_drop(false);
        let opened = catch_unwind(AssertUnwindSafe(|| {
            let db = open_when_free(&config)?;
            let tree = db.open_tree(format!("group-{group}"))?;
            Ok((Eviction::open(&db)?, db, tree))
        }));
        let (eviction, db, tree) = match opened {
            Ok(Ok(opened)) => opened,
            Ok(Err(error)) => return Err(translate(dir, &error)),
            Err(_) => {
                let what = "sled can't recover the database".to_owned();
                return Err(EngineError::Corrupt {
                    dir: dir.to_owned(),
                    what,
                });
            }
        };
        let file = File::open(dir.join("db")).map_err(|error| EngineError::io(dir, &error))?;
        let db = Arc::new(db);
        let (sender, receiver) = sync_channel(FLUSHES_MAX);
        let (flushed, place) = (db.clone(), dir.to_owned());
        let flusher = std::thread::Builder::new()
            .name("cairn-log-flush".to_owned())
            .spawn(move || flush_loop(&place, &flushed, &file, &receiver))
            .map_err(|error| EngineError::io(dir, &error))?;
        Ok(Self {
            dir: dir.to_owned(),
            tree,
            eviction,
            db,
            flushes: Mutex::new(Some(sender)),
            flusher: Mutex::new(Some(flusher)),
        })
    }

    /// Reads every value once: fails if a record is missing between two others or a checksum is wrong.
    fn check(&self) -> Result<(), EngineError> {
        let mut expected = None;
        for pair in self.tree.scan_prefix([RECORD]) {
            let (key, value) = pair.map_err(|error| translate(&self.dir, &error))?;
            let index = self.index_of(&key)?;
            if expected.is_some_and(|expected| expected != index) {
                return Err(self.corrupt(format!("record {} is missing", expected.unwrap_or(0))));
            }
            self.loaded(self.open_record(index, &value)?.len())?;
            expected = Some(index + 1);
        }
        for pair in self.tree.scan_prefix([NAMED]) {
            let (key, value) = pair.map_err(|error| translate(&self.dir, &error))?;
            self.open_value(&value, || format!("value {:?}", String::from_utf8_lossy(&key[1..])))?;
        }
        Ok(())
    }

    fn corrupt(&self, what: String) -> EngineError {
        EngineError::Corrupt {
            dir: self.dir.clone(),
            what,
        }
    }

    fn index_of(&self, key: &[u8]) -> Result<u64, EngineError> {
        match <[u8; 8]>::try_from(&key[1..]) {
            Ok(bytes) => Ok(u64::from_be_bytes(bytes)),
            Err(_) => Err(self.corrupt("the key of a record has a wrong length".to_owned())),
        }
    }

    /// Verifies the checksum of a stored value and returns the value.
    fn open_value(&self, stored: &[u8], what: impl Fn() -> String) -> Result<Bytes, EngineError> {
        let Some((crc, value)) = stored.split_first_chunk::<CRC_BYTES>() else {
            return Err(self.corrupt(format!("{} is too short", what())));
        };
        if crc32fast::hash(value) != u32::from_le_bytes(*crc) {
            return Err(self.corrupt(format!("the checksum of {} is wrong", what())));
        }
        Ok(Bytes::copy_from_slice(value))
    }

    /// The second and later parts of the record with this first part. Older versions stored each record as one part of any
    /// length.
    fn later_parts(&self, index: u64, first: &[u8]) -> impl Iterator<Item = Pair> + use<> {
        let parts = || self.tree.range(part_key(index, 0)..=part_key(index, u8::MAX));
        (first.len() == CRC_BYTES + PART_BYTES)
            .then(parts)
            .into_iter()
            .flatten()
    }

    /// Joins the parts of a record and verifies the checksum.
    fn open_record(&self, index: u64, first: &[u8]) -> Result<Bytes, EngineError> {
        let mut whole = Cow::Borrowed(first);
        for part in self.later_parts(index, first) {
            let (_, part) = part.map_err(|error| translate(&self.dir, &error))?;
            whole.to_mut().extend_from_slice(&part);
        }
        self.open_value(&whole, || format!("record {index}"))
    }

    /// Must follow every write or read of records, so that the pages leave the memory again.
    fn loaded(&self, bytes: usize) -> Result<(), EngineError> {
        let evicted = self.eviction.after_loading(bytes);
        evicted.map_err(|error| translate(&self.dir, &error))
    }

    /// Queues a write for the next flush. Writes become durable in the order of these calls.
    fn flush_later(&self, done: Done) {
        let refused = match &*self.flushes.lock() {
            Some(flushes) => match flushes.send(done) {
                Ok(()) => return,
                Err(error) => error.0,
            },
            None => done,
        };
        refused(Err(EngineError::Stopped { dir: self.dir.clone() }));
    }

    fn apply(&self, batch: Batch) -> Result<(), EngineError> {
        self.tree
            .apply_batch(batch)
            .map_err(|error| translate(&self.dir, &error))
    }

    /// Removes the records up to and including `upto`, one batch at a time. Returns before the removals are flushed.
    fn remove_upto(&self, upto: u64) -> Result<(), EngineError> {
        loop {
            let found = self.tree.range(record_key(0).as_slice()..=record_key(upto).as_slice());
            if !self.remove_batch(found)? {
                return Ok(());
            }
        }
    }

    /// Removes the first of some consecutive records with all parts, in one atomic batch. Returns whether there were
    /// any.
    fn remove_batch(&self, records: impl Iterator<Item = Pair>) -> Result<bool, EngineError> {
        let (mut batch, mut bytes) = (Batch::default(), 0);
        for pair in records.take(REMOVALS_PER_BATCH) {
            let (key, first) = pair.map_err(|error| translate(&self.dir, &error))?;
            for part in self.later_parts(self.index_of(&key)?, &first) {
                let (key, value) = part.map_err(|error| translate(&self.dir, &error))?;
                batch.remove(key);
                bytes += value.len();
            }
            bytes += key.len() + first.len();
            batch.remove(key);
            if bytes >= REMOVAL_BYTES_PER_BATCH {
                break;
            }
        }
        if bytes > 0 {
            self.apply(batch)?;
            self.loaded(bytes)?;
        }
        Ok(bytes > 0)
    }

    /// Flushes and waits, for writes without a `done` callback.
    fn flush_now(&self) -> Result<(), EngineError> {
        let (sender, receiver) = std::sync::mpsc::channel();
        self.flush_later(Box::new(move |result| {
            let _ = sender.send(result);
        }));
        receiver
            .recv()
            .unwrap_or_else(|_| Err(EngineError::Stopped { dir: self.dir.clone() }))
    }
}

impl Drop for SledEngine {
    fn drop(&mut self) {
        drop(self.flushes.lock().take());
        // The callback of a flush can have the last reference. The flusher thread then ends without a join.
        let is_other = |flusher: &JoinHandle<()>| flusher.thread().id() != std::thread::current().id();
        if let Some(flusher) = self.flusher.lock().take().filter(is_other) {
            let _ = flusher.join();
        }
    }
}

impl LogEngine for SledEngine {
    fn recover(&self, purged: Option<u64>) -> Result<(), EngineError> {
        if let (Some(purged), Some((first, _))) = (purged, self.bounds()?)
            && first <= purged
        {
            tracing::info!(
                first,
                purged,
                "removing log records that a crash brought back after their purge"
            );
            self.remove_upto(purged)?;
            self.flush_now()?;
        }
        self.check()
    }

    fn bounds(&self) -> Result<Option<(u64, u64)>, EngineError> {
        let mut records = self.tree.scan_prefix([RECORD]);
        let Some(first) = records.next() else {
            return Ok(None);
        };
        let first = first.map_err(|error| translate(&self.dir, &error))?;
        let first = self.index_of(&first.0)?;
        match self.tree.scan_prefix([RECORD]).next_back() {
            Some(last) => {
                let last = last.map_err(|error| translate(&self.dir, &error))?;
                Ok(Some((first, self.index_of(&last.0)?)))
            }
            None => Ok(None),
        }
    }

    fn read(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Record>, EngineError> {
        let mut records = Vec::new();
        let mut bytes = 0;
        if from >= to {
            return Ok(records);
        }
        for pair in self.tree.range(record_key(from).as_slice()..record_key(to).as_slice()) {
            let (key, value) = pair.map_err(|error| translate(&self.dir, &error))?;
            let index = self.index_of(&key)?;
            let value = self.open_record(index, &value)?;
            bytes += value.len();
            records.push(Record { index, value });
            if bytes >= bytes_max {
                break;
            }
        }
        self.loaded(bytes)?;
        Ok(records)
    }

    fn append(&self, records: &[Record], done: Done) {
        let mut batch = Batch::default();
        for record in records {
            if record.value.len() > VALUE_BYTES_MAX {
                return done(Err(EngineError::TooLarge {
                    len: record.value.len(),
                }));
            }
            insert_record(&mut batch, record);
        }
        let bytes = records.iter().map(|record| record.value.len()).sum();
        match self.apply(batch).and_then(|()| self.loaded(bytes)) {
            Ok(()) => self.flush_later(done),
            Err(error) => done(Err(error)),
        }
    }

    fn truncate(&self, from: u64) -> Result<(), EngineError> {
        loop {
            // Starts at the end of the log, so that a crash between two batches leaves no gap.
            let found = self
                .tree
                .range(record_key(from).as_slice()..=record_key(u64::MAX).as_slice());
            if !self.remove_batch(found.rev())? {
                return Ok(());
            }
            self.flush_now()?;
        }
    }

    fn purge(&self, upto: u64, name: &str, value: &[u8]) -> Result<(), EngineError> {
        let mut mark = Batch::default();
        mark.insert(named_key(name), sealed(value));
        self.apply(mark)?;
        // The purge position must be on disk before the first record is removed.
        self.flush_now()?;
        self.remove_upto(upto)?;
        // Without this flush a crash brings the records back, below a gap once new records were appended.
        self.flush_now()
    }

    fn put(&self, name: &str, value: &[u8], done: Done) {
        match self.put_lazily(name, value) {
            Ok(()) => self.flush_later(done),
            Err(error) => done(Err(error)),
        }
    }

    fn put_lazily(&self, name: &str, value: &[u8]) -> Result<(), EngineError> {
        let mut batch = Batch::default();
        batch.insert(named_key(name), sealed(value));
        self.apply(batch)
    }

    fn get(&self, name: &str) -> Result<Option<Bytes>, EngineError> {
        match self
            .tree
            .get(named_key(name))
            .map_err(|error| translate(&self.dir, &error))?
        {
            Some(value) => self.open_value(&value, || format!("value {name:?}")).map(Some),
            None => Ok(None),
        }
    }

    fn size_on_disk(&self) -> u64 {
        self.db.size_on_disk().unwrap_or(0)
    }
}

/// Makes all queued writes durable with one flush and calls the callbacks. Ends when the engine is dropped.
fn flush_loop(dir: &Path, db: &Db, file: &File, waiting: &Receiver<Done>) {
    let mut failed: Option<EngineError> = None;
    let mut synced = HashSet::new();
    while let Ok(first) = waiting.recv() {
        let mut group = vec![first];
        group.extend(waiting.try_iter().take(FLUSHES_MAX));
        let result = match &failed {
            // After a failed sync the content of the disk is unknown, so no further write is acknowledged.
            Some(_) => Err(EngineError::Stopped { dir: dir.to_owned() }),
            None => db.flush().map_err(|error| translate(dir, &error)).and_then(|_| {
                let done = sync_blobs(dir, &mut synced).and_then(|()| file.sync_data());
                done.map_err(|error| EngineError::io(dir, &error))
            }),
        };
        if let (Err(error), None) = (&result, &failed) {
            tracing::error!(%error, "can't write the log");
            failed = Some(error.clone());
        }
        for done in group {
            done(result.clone());
        }
        free_garbage();
    }
}

/// Syncs the files in which sled keeps large leaves, since sled doesn't.
///
/// Only records that an older version stored in one piece make leaves that large. `synced` has the names of files that
/// were synced before; sled never changes a written file.
fn sync_blobs(dir: &Path, synced: &mut HashSet<OsString>) -> io::Result<()> {
    let blobs = dir.join("blobs");
    let mut present = HashSet::new();
    for entry in std::fs::read_dir(&blobs)? {
        let entry = entry?;
        if !synced.contains(&entry.file_name()) {
            match File::open(entry.path()) {
                Ok(file) => file.sync_all()?,
                // sled removed the file meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            }
        }
        present.insert(entry.file_name());
    }
    if !present.is_subset(synced) {
        File::open(&blobs)?.sync_all()?;
    }
    *synced = present;
    Ok(())
}

fn record_key(index: u64) -> [u8; 9] {
    let mut key = [RECORD; 9];
    key[1..].copy_from_slice(&index.to_be_bytes());
    key
}

fn part_key(index: u64, number: u8) -> [u8; 10] {
    let mut key = [number; 10];
    key[0] = PART;
    key[1..9].copy_from_slice(&index.to_be_bytes());
    key
}

/// Adds a record to a batch, in parts that keep sled's leaves small.
fn insert_record(batch: &mut Batch, record: &Record) {
    let (first, rest) = record.value.split_at(record.value.len().min(PART_BYTES));
    let mut stored = Vec::with_capacity(CRC_BYTES + first.len());
    stored.extend_from_slice(&crc32fast::hash(&record.value).to_le_bytes());
    stored.extend_from_slice(first);
    batch.insert(record_key(record.index).as_slice(), stored);
    for (number, part) in (0u8..).zip(rest.chunks(PART_BYTES)) {
        batch.insert(part_key(record.index, number).as_slice(), part);
    }
}

fn named_key(name: &str) -> Vec<u8> {
    let mut key = vec![NAMED];
    key.extend_from_slice(name.as_bytes());
    key
}

fn sealed(value: &[u8]) -> Vec<u8> {
    let mut stored = Vec::with_capacity(value.len() + CRC_BYTES);
    stored.extend_from_slice(&crc32fast::hash(value).to_le_bytes());
    stored.extend_from_slice(value);
    stored
}

fn translate(dir: &Path, error: &sled::Error) -> EngineError {
    match error {
        sled::Error::Io(error) => EngineError::io(dir, error),
        sled::Error::Corruption { .. } => EngineError::Corrupt {
            dir: dir.to_owned(),
            what: "the checksum of a database page is wrong".to_owned(),
        },
        other => EngineError::Io {
            dir: dir.to_owned(),
            message: other.to_string(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callback_may_drop_the_last_reference() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Arc::new(SledEngine::open(dir.path(), 0).unwrap());
        let ((hand_over, last), (dropped, was_dropped)) = (sync_channel(1), sync_channel(1));
        let done = move |_| {
            drop(last.recv());
            dropped.send(()).unwrap();
        };
        engine.put("name", b"value", Box::new(done));
        hand_over.send(engine).unwrap();
        assert_eq!(was_dropped.recv(), Ok(()));
    }
}
