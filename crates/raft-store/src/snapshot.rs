//! Snapshot files: written atomically, and verified by a checksum and by the digest of the state.
//!
//! Layout: magic, length of the metadata, metadata, state in the index's snapshot encoding, CRC-32 of everything
//! before.

#[cfg(target_os = "linux")]
mod forked;
mod point_in_time;

use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};

use cairn_index::codec::DecodeError;
use cairn_index::{IndexState, codec};

use crate::codec::{CodecError, Reader, Writer};
use crate::directory::REPLACE_DATA;
use crate::engine::EngineError;
use crate::types::SnapshotMeta;

pub(crate) use point_in_time::{FORK_FROM_BYTES, write_point_in_time};

const MAGIC: &[u8; 8] = b"CAIRNSN1";
/// Longest metadata in bytes: enough for the largest membership with the longest addresses.
const META_BYTES_MAX: usize = 1 << 20;
const SUFFIX: &str = ".snap";
const BUFFER_BYTES: usize = 256 << 10;
const CRC_BYTES: u64 = 4;

/// Why a snapshot file can't be written or read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// An I/O error.
    #[error("can't {doing} snapshot {}", path.display())]
    Io {
        /// The operation that failed.
        doing: &'static str,
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: io::Error,
    },
    /// The snapshot is on disk, but the replaced log can't be purged.
    #[error("can't purge the log after a snapshot")]
    Purge(#[source] EngineError),
    /// The content differs from what was written.
    #[error("snapshot {} is damaged: {what}; {REPLACE_DATA}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What was found.
        what: String,
    },
    /// A newer version wrote the file.
    #[error("snapshot {} is from a newer version: {what}; start that version again, the data is unchanged", path.display())]
    Newer {
        /// The file.
        path: PathBuf,
        /// The unknown version.
        what: String,
    },
}

impl SnapshotError {
    /// The message, followed by the message of the underlying error.
    #[must_use]
    pub fn with_source(&self) -> String {
        match std::error::Error::source(self) {
            Some(source) => format!("{self}: {source}"),
            None => self.to_string(),
        }
    }
}

/// The directory with the current snapshot and with temporary files of new snapshots.
#[derive(Clone, Debug)]
pub struct SnapshotDir {
    dir: PathBuf,
}

/// A snapshot loaded from disk.
pub(crate) struct Loaded {
    pub(crate) meta: SnapshotMeta,
    pub(crate) state: IndexState,
    pub(crate) path: PathBuf,
}

impl SnapshotDir {
    /// Opens a directory, and removes the temporary files that a crash left. Files of other programs stay.
    ///
    /// # Errors
    /// The directory can't be listed.
    pub fn open(dir: PathBuf) -> io::Result<Self> {
        for entry in std::fs::read_dir(&dir)? {
            let entry = entry?;
            if is_temporary(&entry.file_name().to_string_lossy()) {
                std::fs::remove_file(entry.path())?;
            }
        }
        Ok(Self { dir })
    }

    /// File name for a snapshot that is being received.
    pub(crate) fn part(&self, n: u64) -> PathBuf {
        self.dir.join(format!("received-{n}.part"))
    }

    /// Creates an empty file for a snapshot that is being written.
    pub(crate) fn create(&self, n: u64) -> Result<(PathBuf, File), SnapshotError> {
        let path = self.dir.join(format!("written-{n}.tmp"));
        let opened = OpenOptions::new()
            .create(true)
            .truncate(true)
            .read(true)
            .write(true)
            .open(&path);
        match opened {
            Ok(file) => Ok((path, file)),
            Err(source) => Err(SnapshotError::Io {
                doing: "create",
                path,
                source,
            }),
        }
    }

    /// Makes a written file the current snapshot, atomically even if the node crashes, and removes older snapshots.
    pub(crate) fn publish(&self, written: &Path, file: &File, meta: &SnapshotMeta) -> Result<PathBuf, SnapshotError> {
        let name = format!("{}{SUFFIX}", meta.snapshot_id);
        let path = self.dir.join(&name);
        let publish = || {
            file.sync_all()?;
            std::fs::rename(written, &path)?;
            File::open(&self.dir)?.sync_all()
        };
        publish().map_err(|source| SnapshotError::Io {
            doing: "write",
            path: path.clone(),
            source,
        })?;
        self.remove_older(&name);
        Ok(path)
    }

    /// Makes a received and verified file the current snapshot, and removes older snapshots.
    pub(crate) fn adopt(&self, from: &Path, meta: &SnapshotMeta) -> Result<PathBuf, SnapshotError> {
        let name = format!("{}{SUFFIX}", meta.snapshot_id);
        let path = self.dir.join(&name);
        if from != path {
            let failed = |source| SnapshotError::Io {
                doing: "adopt",
                path: path.clone(),
                source,
            };
            // The id comes from another node, and must not lead to another program's file.
            if !is_snapshot(&name) {
                return Err(failed(io::Error::other("its id is invalid")));
            }
            // Only a received temporary file may be moved; any other file still belongs to the sender.
            if from.parent() == Some(&self.dir) && from.extension().is_some_and(|extension| extension == "part") {
                std::fs::rename(from, &path).map_err(failed)?;
            } else {
                std::fs::copy(from, &path).map_err(failed)?;
                File::open(&path).and_then(|file| file.sync_all()).map_err(failed)?;
            }
            File::open(&self.dir).and_then(|dir| dir.sync_all()).map_err(failed)?;
        }
        self.remove_older(&name);
        Ok(path)
    }

    /// Loads and verifies the newest snapshot; `None` if there is none.
    pub(crate) fn load_newest(&self) -> Result<Option<Loaded>, SnapshotError> {
        let failed = |source| SnapshotError::Io {
            doing: "list",
            path: self.dir.clone(),
            source,
        };
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.dir).map_err(failed)? {
            let name = entry.map_err(failed)?.file_name().to_string_lossy().into_owned();
            if is_snapshot(&name) {
                names.push(name);
            }
        }
        names.sort_unstable();
        match names.pop() {
            Some(newest) => load(&self.dir.join(newest)).map(Some),
            None => Ok(None),
        }
    }

    /// Removes the snapshots before `current`; names sort by log position.
    fn remove_older(&self, current: &str) {
        let Ok(entries) = std::fs::read_dir(&self.dir) else {
            return;
        };
        for entry in entries.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            if is_snapshot(&name)
                && name.as_str() < current
                && let Err(error) = std::fs::remove_file(entry.path())
            {
                tracing::warn!(%error, name, "can't remove an old snapshot");
            }
        }
    }
}

/// Writes the state without metadata and checksum, for feed subscribers.
pub(crate) fn write_state(file: &mut File, state: &IndexState) -> io::Result<()> {
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, file);
    codec::encode_snapshot(state, &mut out)?;
    out.flush()
}

/// The id of a snapshot; ids sort by log position.
pub(crate) fn snapshot_id(index: u64, term: u64, node: u64) -> String {
    format!("{index:020}-{term:020}-{node}")
}

/// Whether a file has the name of a snapshot: a [`snapshot_id`] and the suffix.
fn is_snapshot(name: &str) -> bool {
    let id = name.strip_suffix(SUFFIX).unwrap_or_default();
    let numbers: Option<Vec<u64>> = id.split('-').map(|number| number.parse().ok()).collect();
    matches!(numbers.as_deref(), Some(&[index, term, node]) if snapshot_id(index, term, node) == id)
}

/// Whether a file has a name of [`SnapshotDir::part`] or [`SnapshotDir::create`].
fn is_temporary(name: &str) -> bool {
    let is_between = |start: &str, end: &str| {
        let number = name.strip_prefix(start).and_then(|rest| rest.strip_suffix(end));
        number.is_some_and(|number| number.parse::<u64>().is_ok())
    };
    is_between("received-", ".part") || is_between("written-", ".tmp")
}

/// Syncs a file every few megabytes while writing.
///
/// A flush of the log waits for other dirty pages of the file system too. Without these syncs the flush could wait for
/// a whole snapshot.
struct SyncedWriter<'a> {
    file: &'a mut File,
    unsynced: usize,
}

/// Bytes written between two syncs.
const UNSYNCED_MAX: usize = 4 << 20;

impl Write for SyncedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        self.unsynced += written;
        if self.unsynced >= UNSYNCED_MAX {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

/// Computes the CRC-32 of the bytes that pass through.
struct Checksummed<T> {
    inner: T,
    crc: crc32fast::Hasher,
}

impl<T> Checksummed<T> {
    fn new(inner: T) -> Self {
        Self {
            inner,
            crc: crc32fast::Hasher::new(),
        }
    }
}

impl<W: Write> Write for Checksummed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.crc.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for Checksummed<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(bytes)?;
        self.crc.update(&bytes[..read]);
        Ok(read)
    }
}

/// Writes metadata, state and checksum.
pub(crate) fn write_to(file: &mut File, meta: &SnapshotMeta, state: &IndexState) -> io::Result<()> {
    let mut writer = Writer::versioned();
    writer.snapshot_meta(meta);
    let synced = SyncedWriter { file, unsynced: 0 };
    let mut out = BufWriter::with_capacity(BUFFER_BYTES, Checksummed::new(synced));
    out.write_all(MAGIC)?;
    out.write_all(&(writer.0.len() as u32).to_le_bytes())?;
    out.write_all(&writer.0)?;
    codec::encode_snapshot(state, &mut out)?;
    out.flush()?;
    let mut summed = out.into_inner().map_err(|error| error.into_error())?;
    let crc = summed.crc.clone().finalize();
    summed.inner.write_all(&crc.to_le_bytes())
}

/// Verifies the checksum of a received file without decoding the state.
pub(crate) fn check(path: &Path) -> Result<(), SnapshotError> {
    let io = |source| SnapshotError::Io {
        doing: "check",
        path: path.to_owned(),
        source,
    };
    let file = File::open(path).map_err(io)?;
    let len = file.metadata().map_err(io)?.len();
    let content = len.saturating_sub(CRC_BYTES);
    let mut summed = Checksummed::new((&file).take(content));
    io::copy(
        &mut BufReader::with_capacity(BUFFER_BYTES, &mut summed),
        &mut io::sink(),
    )
    .map_err(io)?;
    let mut written = [0u8; 4];
    (&file).read_exact(&mut written).map_err(io)?;
    if summed.crc.finalize() != u32::from_le_bytes(written) {
        return Err(SnapshotError::Damaged {
            path: path.to_owned(),
            what: "its checksum is wrong".to_owned(),
        });
    }
    Ok(())
}

/// Loads and verifies a snapshot file.
pub(crate) fn load(path: &Path) -> Result<Loaded, SnapshotError> {
    let io = |source| SnapshotError::Io {
        doing: "read",
        path: path.to_owned(),
        source,
    };
    let damaged = |what: String| SnapshotError::Damaged {
        path: path.to_owned(),
        what,
    };
    let file = File::open(path).map_err(io)?;
    let len = file.metadata().map_err(io)?.len();
    let Some(content) = len.checked_sub(CRC_BYTES) else {
        return Err(damaged(format!("it is {len} bytes long")));
    };
    let mut summed = Checksummed::new((&file).take(content));
    let meta = {
        let mut head = [0u8; 12];
        summed
            .read_exact(&mut head)
            .map_err(|_| damaged("it ends inside its header".to_owned()))?;
        if &head[..8] != MAGIC {
            return Err(damaged(
                "it doesn't start with the magic bytes of a snapshot".to_owned(),
            ));
        }
        let len = u32::from_le_bytes([head[8], head[9], head[10], head[11]]) as usize;
        if len > META_BYTES_MAX {
            return Err(damaged(format!(
                "the length of its metadata, {len} bytes, is over the limit of {META_BYTES_MAX}"
            )));
        }
        let mut bytes = vec![0u8; len];
        summed
            .read_exact(&mut bytes)
            .map_err(|_| damaged("it ends inside its metadata".to_owned()))?;
        let read = || -> Result<SnapshotMeta, CodecError> {
            let mut reader = Reader::versioned(bytes.into())?;
            let meta = reader.snapshot_meta()?;
            reader.finish()?;
            Ok(meta)
        };
        read().map_err(|error| match error {
            CodecError::Version(_) => SnapshotError::Newer {
                path: path.to_owned(),
                what: error.to_string(),
            },
            error => damaged(error.to_string()),
        })?
    };
    let mut buffered = BufReader::with_capacity(BUFFER_BYTES, summed);
    let state = codec::decode_snapshot(&mut buffered).map_err(|error| match error {
        DecodeError::Version { .. } => SnapshotError::Newer {
            path: path.to_owned(),
            what: error.to_string(),
        },
        error => damaged(error.to_string()),
    })?;
    let left = io::copy(&mut buffered, &mut io::sink()).map_err(io)?;
    if left > 0 {
        return Err(damaged(format!("{left} unexpected bytes follow the state")));
    }
    let found = buffered.into_inner().crc.finalize();
    let mut written = [0u8; 4];
    (&file).read_exact(&mut written).map_err(io)?;
    if found != u32::from_le_bytes(written) {
        return Err(damaged("its checksum is wrong".to_owned()));
    }
    let at = meta.last_log_id.map_or(0, |id| id.index);
    if state.applied().0 != at {
        return Err(damaged(format!(
            "its state is at log position {} and its metadata at {at}",
            state.applied().0
        )));
    }
    Ok(Loaded {
        meta,
        state,
        path: path.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_of_the_node_are_read_or_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let older = format!("{}{SUFFIX}", snapshot_id(1, 1, 1));
        let own = [older.as_str(), "written-3.tmp", "received-0.part"];
        let foreign = [
            "db.tmp",
            "weights.part",
            "written-by-me.tmp",
            "0.snap",
            "2026-01-05.snap",
            "vm.snap",
        ];
        for name in own.iter().chain(&foreign) {
            std::fs::write(dir.path().join(name), "content").unwrap();
        }

        let snapshots = SnapshotDir::open(dir.path().to_owned()).unwrap();
        snapshots.remove_older(&format!("{}{SUFFIX}", snapshot_id(2, 1, 1)));

        assert!(snapshots.load_newest().unwrap().is_none());
        assert!(own.iter().all(|name| !dir.path().join(name).exists()));
        assert!(foreign.iter().all(|name| dir.path().join(name).exists()));
    }
}
