//! Purges of the log and snapshots that end at the same time.

use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::{CommittedLeaderId, EntryPayload, RaftLogReader};

use super::*;
use crate::engine::{Done, LogEngine, Record, SledEngine};

struct Nobody;

impl Observer for Nobody {
    fn applied(&self, _entry: &AppliedEntry<'_>) {}
    fn installed(&self, _index: u64, _digest: u64) {}
}

fn blank(index: u64) -> Entry {
    Entry {
        log_id: LogId::new(CommittedLeaderId::new(1, 1), index),
        payload: EntryPayload::Blank,
    }
}

fn open(dir: &Path) -> Machine {
    Machine::open(SnapshotDir::open(dir.to_owned()).unwrap(), 1, Arc::new(Nobody)).unwrap()
}

/// A state machine with the entries `1..=applied`.
async fn machine(dir: &Path, applied: u64) -> Machine {
    let mut machine = open(dir);
    machine.apply((1..=applied).map(blank)).await.unwrap();
    machine
}

async fn install(machine: &mut Machine, snapshot: &Snapshot<TypeConfig>) {
    let file = snapshot.snapshot.clone();
    machine.install_snapshot(&snapshot.meta, file).await.unwrap();
}

#[tokio::test]
async fn late_build_keeps_the_newer_installed_snapshot() {
    let (own, leaders) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let newer = machine(leaders.path(), 9).await.build().unwrap();
    let mut node = machine(own.path(), 5).await;
    let written = node.write().unwrap();
    install(&mut node, &newer).await;
    let (current, path) = node.publish(written).unwrap();
    assert_eq!(current, newer.meta);
    assert!(path.exists());
    assert_eq!(open(own.path()).snapshot_index(), Some(9));
}

#[tokio::test]
async fn older_received_snapshot_leaves_the_current_one() {
    let (own, leaders) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let older = machine(leaders.path(), 3).await.build().unwrap();
    let mut node = machine(own.path(), 5).await;
    node.build().unwrap();
    install(&mut node, &older).await;
    assert_eq!(open(own.path()).snapshot_index(), Some(5));
}

/// openraft purges the log of a follower before installing the snapshot that replaces the log.
#[tokio::test]
async fn log_is_kept_until_the_snapshot_is_installed() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let open_log = || LogStore::open(Arc::new(SledEngine::open(dirs[0].path(), 0).unwrap())).unwrap();
    let newer = machine(dirs[2].path(), 9).await.build().unwrap();
    let last = newer.meta.last_log_id.unwrap();
    {
        let (mut log, node) = (open_log(), machine(dirs[1].path(), 3).await);
        node.guard_log(&log).unwrap();
        log.blocking_append((1..=3).map(blank)).await.unwrap();
        log.purge(last).await.unwrap();
        // The node is killed here.
    }
    let mut log = open_log();
    assert_eq!(log.purged().unwrap(), None);
    assert_eq!(log.try_get_log_entries(1..10).await.unwrap().len(), 3);
    let mut node = machine(dirs[1].path(), 3).await;
    node.guard_log(&log).unwrap();
    log.purge(last).await.unwrap();
    install(&mut node, &newer).await;
    assert_eq!(log.purged().unwrap(), Some(last));
    assert_eq!(log.try_get_log_entries(1..10).await.unwrap().len(), 0);
}

/// A log on a disk that is full when the log is to be purged.
struct FullAtPurge(SledEngine);

impl LogEngine for FullAtPurge {
    fn recover(&self, purged: Option<u64>) -> Result<(), EngineError> {
        self.0.recover(purged)
    }
    fn bounds(&self) -> Result<Option<(u64, u64)>, EngineError> {
        self.0.bounds()
    }
    fn read(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Record>, EngineError> {
        self.0.read(from, to, bytes_max)
    }
    fn append(&self, records: &[Record], done: Done) {
        self.0.append(records, done);
    }
    fn truncate(&self, from: u64) -> Result<(), EngineError> {
        self.0.truncate(from)
    }
    fn purge(&self, _upto: u64, _name: &str, _value: &[u8]) -> Result<(), EngineError> {
        Err(EngineError::Full { dir: PathBuf::new() })
    }
    fn put(&self, name: &str, value: &[u8], done: Done) {
        self.0.put(name, value, done);
    }
    fn put_lazily(&self, name: &str, value: &[u8]) -> Result<(), EngineError> {
        self.0.put_lazily(name, value)
    }
    fn get(&self, name: &str) -> Result<Option<Bytes>, EngineError> {
        self.0.get(name)
    }
    fn size_on_disk(&self) -> u64 {
        self.0.size_on_disk()
    }
}

/// Raft starts again once there is space, and continues from the state in memory.
#[tokio::test]
async fn state_is_that_of_the_snapshot_if_the_log_cannot_be_purged() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let engine = FullAtPurge(SledEngine::open(dirs[0].path(), 0).unwrap());
    let mut log = LogStore::open(Arc::new(engine)).unwrap();
    let newer = machine(dirs[2].path(), 9).await.build().unwrap();
    let mut node = machine(dirs[1].path(), 3).await;
    node.guard_log(&log).unwrap();
    log.blocking_append((1..=3).map(blank)).await.unwrap();
    log.purge(newer.meta.last_log_id.unwrap()).await.unwrap();
    let file = newer.snapshot.clone();
    assert!(node.install_snapshot(&newer.meta, file).await.is_err());
    assert!(log.is_disk_full());
    assert_eq!((node.snapshot_index(), node.applied()), (Some(9), 9));
}
