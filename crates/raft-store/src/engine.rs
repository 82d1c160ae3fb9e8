//! The interface of the log database, independent of the database.

mod sled;

use std::io;
use std::path::PathBuf;

use bytes::Bytes;

use crate::directory::REPLACE_DATA;

pub use self::sled::SledEngine;

/// Largest value that an engine accepts, in bytes.
pub const VALUE_BYTES_MAX: usize = 256 << 10;

/// One log record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Record {
    /// Log position.
    pub index: u64,
    /// The encoded entry.
    pub value: Bytes,
}

/// Called once, when a write is on disk or has failed.
pub type Done = Box<dyn FnOnce(Result<(), EngineError>) + Send>;

/// Why the log can't be opened, read or written.
#[derive(Debug, Clone, thiserror::Error)]
pub enum EngineError {
    /// The disk is full.
    #[error("the disk that holds {} is full; free some space", dir.display())]
    Full {
        /// The store's directory.
        dir: PathBuf,
    },
    /// An I/O error.
    #[error("can't read or write {}: {message}", dir.display())]
    Io {
        /// The store's directory.
        dir: PathBuf,
        /// The message of the operating system.
        message: String,
    },
    /// Stored data are missing or changed.
    #[error("the log in {} is damaged: {what}; {REPLACE_DATA}", dir.display())]
    Corrupt {
        /// The store's directory.
        dir: PathBuf,
        /// The problem.
        what: String,
    },
    /// A value above [`VALUE_BYTES_MAX`].
    #[error("a log value of {len} bytes is over the limit of {VALUE_BYTES_MAX}")]
    TooLarge {
        /// The value's length in bytes.
        len: usize,
    },
    /// An earlier write failed, so that no further write is accepted.
    #[error("the log in {} accepts no writes after an earlier error", dir.display())]
    Stopped {
        /// The store's directory.
        dir: PathBuf,
    },
}

impl EngineError {
    pub(crate) fn io(dir: &std::path::Path, error: &io::Error) -> Self {
        let dir = dir.to_owned();
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::Full { dir },
            _ => Self::Io {
                dir,
                message: error.to_string(),
            },
        }
    }
}

/// The log of one Raft group on disk: records in order, and a few named values.
///
/// Readers see a write when the call returns. The write is on disk when `done` is called, or when the call returns if
/// there is no `done`. Only one thread at a time changes records; reads and named values may come from any thread.
pub trait LogEngine: Send + Sync + 'static {
    /// Finishes a purge that a crash interrupted, then checks every value and that no record is missing.
    ///
    /// `purged` is the last purged position. Records up to that position can be on disk again after a crash, and are
    /// removed. Called once after opening, before any other method that reads or writes records.
    fn recover(&self, purged: Option<u64>) -> Result<(), EngineError>;

    /// First and last log position; `None` for an empty log.
    fn bounds(&self) -> Result<Option<(u64, u64)>, EngineError>;

    /// Records `from..to`. Ends early after `bytes_max` bytes, but returns at least one record if there is one.
    fn read(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Record>, EngineError>;

    /// Appends consecutive records.
    fn append(&self, records: &[Record], done: Done);

    /// Removes the record `from` and all later records.
    fn truncate(&self, from: u64) -> Result<(), EngineError>;

    /// Sets a named value and removes all records up to and including `upto`.
    ///
    /// After a crash in between, the value is set and some of the records are still there; see [`LogEngine::recover`].
    fn purge(&self, upto: u64, name: &str, value: &[u8]) -> Result<(), EngineError>;

    /// Sets a named value.
    fn put(&self, name: &str, value: &[u8], done: Done);

    /// Sets a named value without waiting for the disk. A crash may undo the write.
    fn put_lazily(&self, name: &str, value: &[u8]) -> Result<(), EngineError>;

    /// Reads a named value.
    fn get(&self, name: &str) -> Result<Option<Bytes>, EngineError>;

    /// Size on disk in bytes.
    fn size_on_disk(&self) -> u64;
}
