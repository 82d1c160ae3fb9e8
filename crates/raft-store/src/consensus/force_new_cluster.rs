//! Recovery after a majority was lost for good: one node forms a new cluster with its data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
use openraft::{CommittedLeaderId, EntryPayload, StorageHelper};

use super::{MemberView, OpenError, Options, open_storage};
use crate::machine::{AppliedEntry, Observer};
use crate::types::{Entry, LogId, Membership, Peer, Vote};

struct Nobody;

impl Observer for Nobody {
    fn applied(&self, _entry: &AppliedEntry<'_>) {}
    fn installed(&self, _index: u64, _digest: u64) {}
}

/// Makes a stopped node the only member of the cluster and keeps the log. Works on any node, even on a removed node.
///
/// Entries that only the lost nodes had are lost. Other remaining nodes must be added again with empty data
/// directories.
///
/// # Errors
/// As [`super::Consensus::open`]; also for a directory without data.
pub async fn force_new_cluster(options: Options, address: &str) -> Result<(), OpenError> {
    force_new_cluster_if(options, address, |_| std::future::ready(Ok(()))).await
}

/// Like [`force_new_cluster`], but passes the members of the cluster to `check` first, and changes nothing if that returns an
/// error.
///
/// # Errors
/// As [`force_new_cluster`], and [`OpenError::Refused`] with the error of `check`.
pub async fn force_new_cluster_if<F>(
    options: Options,
    address: &str,
    check: impl FnOnce(Vec<MemberView>) -> F,
) -> Result<(), OpenError>
where
    F: Future<Output = Result<(), String>>,
{
    let opening = options.clone();
    let opened = tokio::task::spawn_blocking(move || open_storage(&opening, Arc::new(Nobody))).await;
    let (directory, mut log, mut machine) = opened.map_err(|error| OpenError::Core(error.to_string()))??;
    let state = log.get_log_state().await?;
    let (applied, _) = machine.applied_state().await?;
    let Some(last) = state.last_log_id.max(applied) else {
        return Err(OpenError::Settings(
            "the data directory is empty, there is nothing to recover".to_owned(),
        ));
    };
    let known = StorageHelper::new(&mut log, &mut machine).get_membership().await?;
    let known = known.effective().membership().clone();
    let voters: BTreeSet<u64> = known.voter_ids().collect();
    let members = known.nodes().map(|(id, peer)| MemberView {
        id: *id,
        peer: peer.clone(),
        voter: voters.contains(id),
    });
    check(members.collect()).await.map_err(OpenError::Refused)?;
    let vote = log.read_vote().await?;
    let term = vote.map_or(0, |vote| vote.leader_id.term).max(last.leader_id.term) + 1;
    let peer = Peer {
        address: address.to_owned(),
        store: directory.identity().store,
    };
    let membership = Membership::new(
        vec![BTreeSet::from([options.node])],
        BTreeMap::from([(options.node, peer)]),
    );
    let log_id = LogId::new(CommittedLeaderId::new(term, options.node), last.index + 1);
    log.save_vote(&Vote::new(term, options.node)).await?;
    let entry = Entry {
        log_id,
        payload: EntryPayload::Membership(membership),
    };
    log.blocking_append([entry]).await?;
    Ok(())
}
