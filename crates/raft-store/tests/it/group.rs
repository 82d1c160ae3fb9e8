//! Replication, elections and snapshot transfers between members, with slow disks and broken connections.

mod elections;
mod slow_links;

use std::sync::atomic::Ordering;
use std::time::Instant;

use cairn_blocks::{BlockKey, Depth};
use cairn_index::{Batch, Command, HolderId, Incarnation, Seq, SourceId, codec};
use cairn_raft_store::{COMMAND_BYTES_MAX, ProposeError};
use cairn_testkit::ops;
use cairn_testkit::{HANG, bounded, eventually};

use crate::harness::{Group, HEARTBEAT, commit};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_commit_on_disks_slower_than_a_heartbeat() {
    let group = Group::new();
    let members = group.start_all(3).await;
    let delay = HEARTBEAT * 4;
    let delay_ms = u64::try_from(delay.as_millis()).unwrap();
    group.network.store_delay_ms.store(delay_ms, Ordering::Relaxed);
    for _ in 0..3 {
        let begun = Instant::now();
        bounded("the write commits", commit(&members[0])).await;
        assert!(begun.elapsed() >= delay, "the delay has no effect");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_snapshot_transfer_leaves_no_file() {
    let group = Group::new();
    let leader = group.start_all(1).await.remove(0);
    for _ in 0..60 {
        commit(&leader).await;
    }
    eventually("the log is purged", async || leader.view().purged > 0).await;
    group.network.break_snapshots.store(true, Ordering::Relaxed);
    let joining = group.start(2).await;
    let adding = tokio::spawn({
        let leader = leader.clone();
        async move { leader.add_member(2, Group::peer(2), HANG).await }
    });
    let broken = || group.network.broken_snapshots.load(Ordering::Relaxed);
    eventually("two transfers break", async || broken() >= 2).await;
    let snapshots = group.data_dir(2).join("snapshots");
    let files = || std::fs::read_dir(&snapshots).unwrap().count();
    eventually("the files of broken transfers are removed", async || files() == 0).await;
    group.network.break_snapshots.store(false, Ordering::Relaxed);
    adding.await.unwrap().unwrap();
    eventually("the new member has the snapshot", async || joining.view().snapshot > 0).await;
    eventually("only the snapshot's file is left", async || files() == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_join_at_the_same_time_become_voters() {
    let group = Group::new();
    let leader = group.start_all(1).await.remove(0);
    let _joining = [group.start(2).await, group.start(3).await];
    let add = async |id| leader.add_member(id, Group::peer(id), HANG).await;
    let (second, third) = tokio::join!(add(2), add(3));
    second.unwrap();
    third.unwrap();
    let voters = || leader.view().members.iter().filter(|member| member.voter).count();
    eventually("all three vote", async || voters() == 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_snapshot_build_is_retried_and_the_node_continues() {
    let group = Group::new();
    let node = group.start_all(1).await.remove(0);
    let write = async |count| {
        for _ in 0..count {
            commit(&node).await;
        }
    };
    // A file in place of the directory makes every build fail.
    let (snapshots, aside) = (group.data_dir(1).join("snapshots"), group.dir.path().join("aside"));
    std::fs::rename(&snapshots, &aside).unwrap();
    std::fs::write(&snapshots, b"").unwrap();
    write(30).await;
    eventually("a build fails", async || node.snapshot_error().is_some()).await;
    write(30).await;
    assert!(node.view().leads && node.view().snapshot == 0);
    std::fs::remove_file(&snapshots).unwrap();
    std::fs::rename(&aside, &snapshots).unwrap();
    eventually("the next build succeeds", async || node.view().snapshot > 0).await;
    eventually("the error is cleared", async || node.snapshot_error().is_none()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_that_is_too_large_for_the_log_is_rejected() {
    let group = Group::new();
    let node = group.start_all(1).await.remove(0);
    let refused = node.propose(vec![0; COMMAND_BYTES_MAX + 1].into()).await.err().unwrap();
    assert!(matches!(refused, ProposeError::TooLarge { .. }), "{refused}");
    let store = ops::store(
        HolderId(0),
        BlockKey(0),
        Depth(0),
        0,
        vec![BlockKey(1); COMMAND_BYTES_MAX / 8 - 4],
    );
    let batch = Batch {
        source: SourceId(0),
        incarnation: Incarnation(1),
        seq: Seq(1),
        ops: vec![store],
    };
    let largest = codec::encode_command(&Command::Batches(vec![batch]));
    assert!(COMMAND_BYTES_MAX - largest.len() < 32);
    node.propose(largest.into()).await.unwrap().wait().await.unwrap();
}
