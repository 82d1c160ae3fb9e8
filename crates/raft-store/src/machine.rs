//! openraft's state machine over [`IndexState`]: applies entries, builds and installs snapshots.

#[cfg(test)]
mod tests;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairn_index::{Command, IndexState, LogIndex, Reply, codec};
use openraft::storage::RaftStateMachine;
use openraft::{AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot, StorageIOError};
use parking_lot::{Mutex, RwLock};

use crate::engine::EngineError;
use crate::log::{LogStore, WeakLog};
use crate::snapshot::{
    FORK_FROM_BYTES, SnapshotDir, SnapshotError, load, snapshot_id, write_point_in_time, write_state, write_to,
};
use crate::types::{Applied, Entry, LogId, SnapshotFile, SnapshotMeta, StorageError, StoredMembership, TypeConfig};

/// One applied log entry.
#[derive(Clone, Debug)]
pub struct AppliedEntry<'a> {
    /// The entry's log position.
    pub index: u64,
    /// The encoded command, the decoded command and the reply; `None` for entries without a command.
    pub command: Option<(&'a Bytes, &'a Command, &'a Reply)>,
    /// Digest of the state after this entry.
    pub digest: u64,
}

/// Receives each change of the replicated state, in order. Called without the state's lock held.
pub trait Observer: Send + Sync + 'static {
    /// An entry was applied.
    fn applied(&self, entry: &AppliedEntry<'_>);
    /// A snapshot replaced the state. Entries up to `index` are not reported one by one.
    fn installed(&self, index: u64, digest: u64);
}

/// The state with the last applied log position.
#[derive(Default)]
pub(crate) struct Replica {
    pub(crate) state: IndexState,
    pub(crate) last_applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
}

pub(crate) struct Shared {
    pub(crate) replica: RwLock<Replica>,
    current: Mutex<Option<(SnapshotMeta, PathBuf)>>,
    /// Held while a snapshot becomes current: a build and an installation can end at the same time.
    publishing: Mutex<()>,
    /// The log whose purges wait for snapshots of this state machine.
    log: Mutex<WeakLog>,
    snapshots: SnapshotDir,
    observer: Arc<dyn Observer>,
    node: u64,
    /// States of at least this size in bytes are written by a forked process.
    fork_from: u64,
    /// Number of the next temporary file.
    next_file: AtomicU64,
    /// Longest time that a snapshot blocked writes, in microseconds.
    pub(crate) snapshot_stall_us: AtomicU64,
    /// Why the last snapshot build failed; `None` after a success.
    pub(crate) build_error: Mutex<Option<String>>,
    pub(crate) failed_builds: AtomicU64,
}

/// The state at one log position, in the index's snapshot encoding.
#[derive(Debug)]
pub struct StateFile {
    /// The log position.
    pub index: u64,
    /// Digest of the state.
    pub digest: u64,
    /// Length of the file.
    pub bytes: u64,
    /// The encoded state, from offset 0.
    pub file: File,
}

/// The state machine; clones share the state.
#[derive(Clone)]
pub struct Machine {
    pub(crate) shared: Arc<Shared>,
}

/// A snapshot file that is complete but not yet the current snapshot.
struct Written {
    path: PathBuf,
    file: File,
    meta: SnapshotMeta,
}

/// The message for a log entry that can't be decoded, with a remedy that loses nothing.
fn unreadable(error: &codec::DecodeError) -> String {
    format!(
        "{error}; a newer version of Cairn probably wrote this entry: start that version again, the data is unchanged"
    )
}

fn read_failed(error: &SnapshotError) -> StorageError {
    StorageIOError::read_snapshot(None, AnyError::new(error)).into()
}

impl Machine {
    /// Loads the newest snapshot, or starts with an empty state if there is none.
    ///
    /// # Errors
    /// The newest snapshot is damaged or can't be read.
    pub fn open(snapshots: SnapshotDir, node: u64, observer: Arc<dyn Observer>) -> Result<Self, SnapshotError> {
        Self::open_forking_from(FORK_FROM_BYTES, snapshots, node, observer)
    }

    /// Like [`Machine::open`], with the size in bytes from which a forked process writes the state.
    ///
    /// # Errors
    /// As [`Machine::open`].
    pub fn open_forking_from(
        fork_from: u64,
        snapshots: SnapshotDir,
        node: u64,
        observer: Arc<dyn Observer>,
    ) -> Result<Self, SnapshotError> {
        let (replica, current) = match snapshots.load_newest()? {
            Some(loaded) => {
                let replica = Replica {
                    state: loaded.state,
                    last_applied: loaded.meta.last_log_id,
                    membership: loaded.meta.last_membership.clone(),
                };
                observer.installed(replica.state.applied().0, replica.state.digest().0);
                (replica, Some((loaded.meta, loaded.path)))
            }
            None => (
                Replica {
                    state: IndexState::new(),
                    ..Replica::default()
                },
                None,
            ),
        };
        Ok(Self {
            shared: Arc::new(Shared {
                replica: RwLock::new(replica),
                current: Mutex::new(current),
                publishing: Mutex::default(),
                log: Mutex::default(),
                snapshots,
                observer,
                node,
                fork_from,
                next_file: AtomicU64::new(0),
                snapshot_stall_us: AtomicU64::new(0),
                build_error: Mutex::default(),
                failed_builds: AtomicU64::new(0),
            }),
        })
    }

    /// Makes purges of the log wait until a snapshot of this state machine covers them.
    ///
    /// # Errors
    /// A purge that was waiting fails.
    pub fn guard_log(&self, log: &LogStore) -> Result<(), EngineError> {
        log.snapshot_on_disk(self.snapshot_index().unwrap_or(0))?;
        *self.shared.log.lock() = log.downgrade();
        Ok(())
    }

    /// Last applied entry; 0 if there is none.
    pub(crate) fn applied(&self) -> u64 {
        self.shared.replica.read().last_applied.map_or(0, |id| id.index)
    }

    /// Whether there are clones of this handle.
    pub(crate) fn has_other_handles(&self) -> bool {
        Arc::strong_count(&self.shared) > 1
    }

    /// Log position of the current snapshot.
    pub(crate) fn snapshot_index(&self) -> Option<u64> {
        self.shared
            .current
            .lock()
            .as_ref()
            .and_then(|(meta, _)| meta.last_log_id.map(|id| id.index))
    }

    /// An unused file name for a snapshot that is being received.
    pub(crate) fn part(&self) -> PathBuf {
        self.shared.snapshots.part(self.next_file())
    }

    fn next_file(&self) -> u64 {
        self.shared.next_file.fetch_add(1, Ordering::Relaxed)
    }

    fn record_stall(&self, stall: Duration) {
        let stall = u64::try_from(stall.as_micros()).unwrap_or(u64::MAX);
        self.shared.snapshot_stall_us.fetch_max(stall, Ordering::Relaxed);
    }

    /// Writes a snapshot of the current state and makes it the current snapshot. Blocks on the disk.
    fn build(&self) -> Result<Snapshot<TypeConfig>, SnapshotError> {
        let (meta, path) = self.publish(self.write()?)?;
        Ok(Snapshot {
            meta,
            snapshot: Box::new(SnapshotFile { path }),
        })
    }

    fn write(&self) -> Result<Written, SnapshotError> {
        let shared = &self.shared;
        let (path, mut file) = shared.snapshots.create(self.next_file())?;
        let describe = |replica: &Replica| {
            let (index, term) = replica.last_applied.map_or((0, 0), |id| (id.index, id.leader_id.term));
            SnapshotMeta {
                last_log_id: replica.last_applied,
                last_membership: replica.membership.clone(),
                snapshot_id: snapshot_id(index, term, shared.node),
            }
        };
        match write_point_in_time(&shared.replica, shared.fork_from, &mut file, describe, write_to) {
            Ok((meta, stall)) => {
                self.record_stall(stall);
                Ok(Written { path, file, meta })
            }
            Err(source) => {
                let _ = std::fs::remove_file(&path);
                Err(SnapshotError::Io {
                    doing: "write",
                    path,
                    source,
                })
            }
        }
    }

    /// Makes a written snapshot current, unless a newer snapshot was installed during the build. Returns the current
    /// snapshot.
    fn publish(&self, written: Written) -> Result<(SnapshotMeta, PathBuf), SnapshotError> {
        let Written { path, file, meta } = written;
        let shared = &self.shared;
        let _publishing = shared.publishing.lock();
        let current = shared.current.lock().clone();
        if let Some(newer) = current.filter(|(current, _)| current.last_log_id > meta.last_log_id) {
            tracing::info!("a newer snapshot was installed during this build; removing the one that was built");
            let _ = std::fs::remove_file(path);
            return Ok(newer);
        }
        let published = shared.snapshots.publish(&path, &file, &meta).inspect_err(|_| {
            let _ = std::fs::remove_file(&path);
        })?;
        self.set_current(&meta, &published)?;
        Ok((meta, published))
    }

    /// Records the current snapshot and performs any log purge that was waiting.
    fn set_current(&self, meta: &SnapshotMeta, path: &Path) -> Result<(), SnapshotError> {
        *self.shared.current.lock() = Some((meta.clone(), path.to_owned()));
        let log = self.shared.log.lock().upgrade();
        match (log, meta.last_log_id) {
            (Some(log), Some(last)) => log.snapshot_on_disk(last.index).map_err(SnapshotError::Purge),
            (None, _) | (_, None) => Ok(()),
        }
    }

    /// Loads a received snapshot, makes it current and replaces the state. Blocks on the disk.
    fn install(&self, wanted: &SnapshotMeta, received: &Path) -> Result<(), SnapshotError> {
        let shared = &self.shared;
        let loaded = load(received)?;
        if loaded.meta != *wanted {
            return Err(SnapshotError::Damaged {
                path: received.to_owned(),
                what: "its metadata differs from what the leader announced".to_owned(),
            });
        }
        let (index, digest) = (loaded.state.applied().0, loaded.state.digest().0);
        // openraft applies entries and installs snapshots in one task, so the state can't advance after this check.
        if shared.replica.read().last_applied > wanted.last_log_id {
            tracing::warn!(index, "ignoring a received snapshot that is older than the state");
            return Ok(());
        }
        let publishing = shared.publishing.lock();
        let path = shared.snapshots.adopt(received, wanted)?;
        let old = {
            let mut replica = shared.replica.write();
            replica.last_applied = wanted.last_log_id;
            replica.membership = wanted.last_membership.clone();
            std::mem::replace(&mut replica.state, loaded.state)
        };
        shared.observer.installed(index, digest);
        // The purge that `set_current` starts fails if the disk is full. Raft then restarts with the state in memory,
        // which must already equal the snapshot.
        self.set_current(wanted, &path)?;
        drop(publishing);
        // Freed outside the locks: a large state takes long.
        drop(old);
        Ok(())
    }

    /// Writes the current state for a feed subscriber, into an unlinked file that disappears when closed. Blocks on the
    /// disk.
    pub(crate) fn export(&self) -> Result<StateFile, SnapshotError> {
        let shared = &self.shared;
        let (path, mut file) = shared.snapshots.create(self.next_file())?;
        let failed = |source| SnapshotError::Io {
            doing: "write",
            path: path.clone(),
            source,
        };
        // Unlinked before anything is written, so that no failure leaves a file behind.
        std::fs::remove_file(&path).map_err(failed)?;
        let describe = |replica: &Replica| (replica.state.applied().0, replica.state.digest().0);
        let write = |file: &mut File, _: &(u64, u64), state: &IndexState| write_state(file, state);
        let written = write_point_in_time(&shared.replica, shared.fork_from, &mut file, describe, write);
        let ((index, digest), stall) = written.map_err(failed)?;
        self.record_stall(stall);
        let bytes = file.metadata().map_err(failed)?.len();
        Ok(StateFile {
            index,
            digest,
            bytes,
            file,
        })
    }

    fn apply_one(&self, entry: Entry) -> Result<Applied, StorageError> {
        let decoded = match &entry.payload {
            EntryPayload::Normal(payload) => {
                let command = codec::decode_command(&payload.0)
                    .map_err(|error| StorageIOError::apply(entry.log_id, AnyError::error(unreadable(&error))))?;
                Some((payload.0.clone(), command))
            }
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        };
        let at = LogIndex(entry.log_id.index);
        let (reply, digest) = {
            let mut replica = self.shared.replica.write();
            replica.last_applied = Some(entry.log_id);
            if let EntryPayload::Membership(membership) = entry.payload {
                replica.membership = StoredMembership::new(Some(entry.log_id), membership);
            }
            let reply = match &decoded {
                Some((_, command)) => Some(replica.state.apply(at, command)),
                None => {
                    replica.state.skip_to(at);
                    None
                }
            };
            (reply, replica.state.digest().0)
        };
        let command = match (&decoded, &reply) {
            (Some((bytes, command)), Some(reply)) => Some((bytes, command, reply)),
            (Some(_), None) | (None, Some(_)) | (None, None) => None,
        };
        self.shared.observer.applied(&AppliedEntry {
            index: at.0,
            command,
            digest,
        });
        Ok(Applied(reply))
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        let replica = self.shared.replica.read();
        Ok((replica.last_applied, replica.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Applied>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        entries.into_iter().map(|entry| self.apply_one(entry)).collect()
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotFile>, StorageError> {
        Ok(Box::new(SnapshotFile { path: self.part() }))
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, file: Box<SnapshotFile>) -> Result<(), StorageError> {
        let (machine, meta) = (self.clone(), meta.clone());
        match tokio::task::spawn_blocking(move || machine.install(&meta, &file.path)).await {
            Ok(result) => result.map_err(|error| read_failed(&error)),
            Err(error) => Err(StorageIOError::read_snapshot(None, AnyError::new(&error)).into()),
        }
    }

    /// The current snapshot, for replication to followers.
    ///
    /// If `get_current_snapshot()` returns `None` after the log was purged, openraft 0.9 stops with a storage error.
    /// [`Machine::guard_log`] keeps that from happening.
    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<TypeConfig>>, StorageError> {
        let current = self.shared.current.lock().clone();
        Ok(current.map(|(meta, path)| Snapshot {
            meta,
            snapshot: Box::new(SnapshotFile { path }),
        }))
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Machine {
    /// Builds a snapshot. A failure isn't returned, because openraft and the node would end.
    ///
    /// The result is then the current snapshot, which openraft ignores. The log is kept, and the build is requested
    /// again.
    async fn build_snapshot(&mut self) -> Result<Snapshot<TypeConfig>, StorageError> {
        let machine = self.clone();
        let built = tokio::task::spawn_blocking(move || machine.build()).await;
        let error = match built {
            Ok(Ok(snapshot)) => {
                *self.shared.build_error.lock() = None;
                return Ok(snapshot);
            }
            Ok(Err(error)) => error.with_source(),
            Err(error) => error.to_string(),
        };
        tracing::error!(error, "can't build a snapshot; keeping the log and retrying later");
        *self.shared.build_error.lock() = Some(error);
        self.shared.failed_builds.fetch_add(1, Ordering::Relaxed);
        let current = self.get_current_snapshot().await?;
        Ok(current.unwrap_or_else(|| Snapshot {
            meta: SnapshotMeta::default(),
            snapshot: Box::default(),
        }))
    }
}
