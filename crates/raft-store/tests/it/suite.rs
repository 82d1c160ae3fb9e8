//! openraft's storage test suite, and snapshots of a state that changes during the build.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use cairn_index::{Command, Incarnation, codec};
use cairn_raft_store::testing::{LogStore, Machine, Payload, SnapshotDir, TypeConfig};
use cairn_raft_store::{AppliedEntry, DataDir, Observer, SledEngine};
use openraft::storage::RaftStateMachine;
use openraft::testing::{StoreBuilder, Suite};
use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, RaftSnapshotBuilder, StorageError};

use crate::commands::{next_batch, registration};
use crate::harness::Nobody;

/// Creates stores. A forked process writes snapshots of states from this size on, in bytes.
struct Builder(u64);

impl StoreBuilder<TypeConfig, LogStore, Machine, (tempfile::TempDir, DataDir)> for Builder {
    async fn build(&self) -> Result<((tempfile::TempDir, DataDir), LogStore, Machine), StorageError<u64>> {
        let temporary = tempfile::tempdir().unwrap();
        let directory = DataDir::open(temporary.path(), "c", 1, 7, 0).unwrap();
        let log = LogStore::open(Arc::new(SledEngine::open(&directory.log(), 0).unwrap())).unwrap();
        let snapshots = SnapshotDir::open(directory.snapshots()).unwrap();
        let machine = Machine::open_forking_from(self.0, snapshots, 1, Arc::new(Nobody)).unwrap();
        Ok(((temporary, directory), log, machine))
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn openraft_storage_suite_passes() {
    Suite::test_all(Builder(u64::MAX)).unwrap();
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn openraft_storage_suite_passes_with_forked_snapshots() {
    Suite::test_all(Builder(0)).unwrap();
}

/// Records the digest after each entry and after each installed snapshot.
#[derive(Default)]
struct Digests {
    applied: Mutex<BTreeMap<u64, u64>>,
    installed: Mutex<Vec<(u64, u64)>>,
}

impl Observer for Digests {
    fn applied(&self, entry: &AppliedEntry<'_>) {
        self.applied.lock().unwrap().insert(entry.index, entry.digest);
    }
    fn installed(&self, index: u64, digest: u64) {
        self.installed.lock().unwrap().push((index, digest));
    }
}

fn entry(index: u64, command: &Command) -> Entry<TypeConfig> {
    Entry {
        log_id: LogId::new(CommittedLeaderId::new(1, 1), index),
        payload: EntryPayload::Normal(Payload(codec::encode_command(command).into())),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forked_snapshot_has_the_state_of_one_instant() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = || SnapshotDir::open(dir.path().to_owned()).unwrap();
    let digests = Arc::new(Digests::default());
    let mut machine = Machine::open_forking_from(0, snapshots(), 1, digests.clone()).unwrap();
    machine.apply([entry(1, &registration())]).await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let (mut applying, stopped) = (machine.clone(), stop.clone());
    let writer = tokio::spawn(async move {
        let mut seq = 1;
        while !stopped.load(Ordering::Relaxed) {
            applying
                .apply([entry(seq + 1, &next_batch(Incarnation(1), seq))])
                .await
                .unwrap();
            seq += 1;
            tokio::task::yield_now().await;
        }
        seq
    });
    for _ in 0..4 {
        let taken = machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
        let at = taken.meta.last_log_id.unwrap().index;
        let restored = Arc::new(Digests::default());
        Machine::open(snapshots(), 1, restored.clone()).unwrap();
        let expected = digests.applied.lock().unwrap().get(&at).copied().unwrap();
        assert_eq!(*restored.installed.lock().unwrap(), vec![(at, expected)]);
    }
    stop.store(true, Ordering::Relaxed);
    assert!(writer.await.unwrap() > 100, "the state didn't change during the builds");
}
