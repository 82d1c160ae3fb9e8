//! One node forms a new cluster after a majority was lost for good.

use std::time::Duration;

use cairn_blocks::ClusterSeed;
use cairn_raft_store::force_new_cluster;
use cairn_testkit::eventually;

use crate::harness::{Group, commit};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_new_cluster_keeps_all_data_of_the_node() {
    let group = Group::new();
    let recover = async || force_new_cluster(group.options(1), &Group::peer(1).address).await;
    assert!(recover().await.is_err(), "nothing to recover");

    let node = group.start_all(1).await.remove(0);
    commit(&node).await;
    node.snapshot().await.unwrap();
    eventually("the snapshot is built", async || node.view().snapshot > 0).await;
    // The second member never replies.
    let added = node.add_member(2, Group::peer(2), Duration::from_millis(100)).await;
    assert!(added.is_err());
    group.stop(node).await;

    recover().await.unwrap();
    let node = group.start(1).await;
    eventually("the node is the leader of the new cluster", async || node.view().leads).await;
    assert_eq!(node.view().members.len(), 1);
    assert_eq!(node.read(|state| state.registry().seed), Some(ClusterSeed(5)));
    commit(&node).await;
    eventually("it is its own quorum", async || node.quorum_age_ms() < 5_000).await;
    group.stop(node).await;
}
