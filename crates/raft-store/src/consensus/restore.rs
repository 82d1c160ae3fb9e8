//! Creates the data directory of a new cluster from a saved state.

use std::collections::{BTreeMap, BTreeSet};

use cairn_index::IndexState;
use openraft::CommittedLeaderId;
use openraft::storage::RaftLogStorage;

use super::{OpenError, Options, open_log};
use crate::directory::DataDir;
use crate::snapshot::{SnapshotDir, SnapshotError, snapshot_id, write_to};
use crate::types::{LogId, Membership, Peer, SnapshotMeta, StoredMembership, Vote};

/// Term of the restored state. The first election starts a later term.
const TERM: u64 = 1;

/// Writes `state` into the empty data directory of a node, which is then the only member of a new cluster. Other nodes
/// join with empty directories.
///
/// # Errors
/// As [`super::Consensus::open`]; also for a directory with data.
pub async fn restore(options: Options, address: &str, state: IndexState) -> Result<(), OpenError> {
    let address = address.to_owned();
    let restoring = tokio::task::spawn_blocking(move || write_snapshot(&options, address, &state));
    let (directory, node) = restoring.await.map_err(|error| OpenError::Core(error.to_string()))??;
    let mut log = open_log(&directory.log())?;
    log.save_vote(&Vote::new(TERM, node)).await?;
    Ok(())
}

fn write_snapshot(options: &Options, address: String, state: &IndexState) -> Result<(DataDir, u64), OpenError> {
    let (node, free) = (options.node, options.disk.free_bytes_min);
    let directory = DataDir::open(&options.dir, &options.cluster, node, options.store_if_new, free)?;
    if !directory.is_fresh() {
        let dir = options.dir.display();
        return Err(OpenError::Settings(format!(
            "data_dir {dir} has data; restore into an empty directory"
        )));
    }
    let snapshots = SnapshotDir::open(directory.snapshots()).map_err(|source| OpenError::SnapshotDir {
        dir: directory.snapshots(),
        source,
    })?;
    let peer = Peer {
        address,
        store: directory.identity().store,
    };
    let membership = Membership::new(vec![BTreeSet::from([node])], BTreeMap::from([(node, peer)]));
    let index = state.applied().0;
    let last = LogId::new(CommittedLeaderId::new(TERM, node), index);
    let meta = SnapshotMeta {
        last_log_id: Some(last),
        last_membership: StoredMembership::new(Some(last), membership),
        snapshot_id: snapshot_id(index, TERM, node),
    };
    let (path, mut file) = snapshots.create(0)?;
    write_to(&mut file, &meta, state).map_err(|source| SnapshotError::Io {
        doing: "write",
        path: path.clone(),
        source,
    })?;
    snapshots.publish(&path, &file, &meta)?;
    Ok((directory, node))
}
