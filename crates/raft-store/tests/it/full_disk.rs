//! A node whose disk fills up: writes are rejected, reads continue, and the node recovers by itself.
#![cfg(target_os = "linux")]

use std::time::Duration;

use cairn_raft_store::ProposeError;
use cairn_testkit::eventually;

use crate::harness::{Group, command, commit};
use crate::syscall_shim;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_full_disk_serves_reads_and_recovers() {
    let group = Group::new();
    syscall_shim::enable(group.dir.path());
    let node = group.start_all(1).await.remove(0);
    let committed = commit(&node).await;
    syscall_shim::set_free_space(0);
    // The first write may still be accepted, and fails on the disk.
    let rejected = loop {
        match node.propose(command()).await {
            Ok(pending) => assert_eq!(pending.wait().await, Err(ProposeError::Unknown)),
            Err(error) => break error.to_string(),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    assert!(!rejected.is_empty());
    eventually("the node reports the full disk", async || {
        node.view().paused.is_some_and(|reason| reason.contains("is full"))
    })
    .await;
    let rejected = node.propose(command()).await.err().unwrap().to_string();
    assert!(rejected.contains("is full"), "{rejected}");
    assert!(node.read(|state| state.applied().0) >= committed.index);
    assert_eq!(node.view().leader, None);
    // Longer than the retry interval: the node tries, and the disk is still full.
    tokio::time::sleep(Duration::from_millis(700)).await;
    assert!(node.view().paused.is_some() && node.view().stopped.is_none());

    syscall_shim::set_free_space(i64::MAX);
    eventually("the node is the leader again", async || node.view().leads).await;
    let next = commit(&node).await;
    assert!(next.index > committed.index);
    group.stop(node).await;
    let node = group.start(1).await;
    eventually("the restarted node has all entries", async || {
        node.read(|state| state.applied().0) >= next.index
    })
    .await;
}
