//! Elections, hand-overs and changed addresses.

use std::sync::atomic::Ordering;

use cairn_raft_store::{ChangeError, Consensus, DiskLimits, ProposeError};
use cairn_testkit::{HANG, bounded, eventually};

use crate::harness::{Group, HEARTBEAT, command, commit};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_follower_does_not_depose_the_leader() {
    let mut group = Group::new();
    // Only the follower loses patience, so a stall of the machine causes no election.
    let follower = 2;
    group.election = |id| if id == 2 { HEARTBEAT * 6 } else { HANG };
    let members = group.start_all(3).await;
    let leader = &members[0];
    commit(leader).await;
    let term = leader.view().term;
    assert_eq!(members[1].identity().node, follower);
    group.network.cut_off.lock().insert(follower);
    // Long enough for several elections of the follower alone.
    tokio::time::sleep(HEARTBEAT * 40).await;
    commit(leader).await;
    let committed = leader.view().applied;
    assert!(members[1].read_age_ms() > 1_000, "the follower knows that it is behind");
    group.network.cut_off.lock().clear();
    eventually("the follower catches up", async || {
        members[1].view().applied >= committed
    })
    .await;
    eventually("its reads are recent", async || members[1].read_age_ms() < 1_000).await;
    commit(leader).await;
    assert_eq!(leader.view().term, term, "there was an election");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cut_off_leader_is_replaced() {
    let group = Group::new();
    let members = group.start_all(3).await;
    group.network.cut_off.lock().insert(members[0].identity().node);
    // On a busy machine, the first new leader can be replaced before it commits the entry.
    eventually("a new leader commits an entry", async || {
        let leader = members[1..].iter().find(|member| member.view().leads)?;
        leader.propose(command()).await.ok()?.wait().await.ok()
    })
    .await;
    group.network.cut_off.lock().clear();
    eventually("the old leader follows", async || {
        let leader = members[0].view().leader;
        leader.is_some_and(|node| node != members[0].identity().node)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_hands_over_before_it_stops() {
    let group = Group::new();
    let mut members = group.start_all(3).await;
    for _ in 0..5 {
        commit(&members[0]).await;
        let (old, term) = (members[0].clone(), members[0].view().term);
        assert!(old.hand_over(|_| true).await, "no member took over");
        assert_eq!(members[1..].iter().filter(|member| member.view().leads).count(), 1);
        assert_eq!(members[1].view().term.max(members[2].view().term), term + 1);
        let refused = old.propose(command()).await.unwrap().wait().await.unwrap_err();
        assert!(
            matches!(refused, ProposeError::NotLeader { leader: Some(_) }),
            "{refused:?}"
        );
        members.sort_by_key(|member| !member.view().leads);
    }
    let only = Group::new().start_all(1).await.remove(0);
    assert!(!only.hand_over(|_| true).await && only.view().leads);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_hands_over_to_members_that_store_slowly() {
    let group = Group::new();
    let members = group.start_all(3).await;
    group.network.store_delay_ms.store(100, Ordering::Relaxed);
    let pending = members[0].propose(command()).await.unwrap();
    // The command is committed before the hand-over, because the new leader needs the whole log.
    let (committed, handed_over) = tokio::join!(pending.wait(), members[0].hand_over(|_| true));
    committed.unwrap();
    assert!(handed_over);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quota_raises_an_alarm_and_rejects_writes() {
    let mut group = Group::new();
    let healthy = group.start_all(1).await.remove(0);
    commit(&healthy).await;
    assert_eq!(healthy.disk_alarm(), None);
    group.stop(healthy).await;
    group.disk = DiskLimits {
        free_bytes_min: 0,
        quota_bytes: Some(1),
    };
    let full = group.start(1).await;
    eventually("the alarm is raised", async || full.disk_alarm().is_some()).await;
    let refused = full.propose(command()).await.err().unwrap();
    assert!(refused.to_string().contains("quota"), "{refused}");
    assert!(full.read(|state| state.registry().seed.is_some()), "reads continue");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn address_of_a_member_can_be_changed() {
    let group = Group::new();
    let members = group.start_all(3).await;
    let follower = members[1].identity().node;
    // The first membership may not be committed yet.
    while members[0].update_member(follower, "elsewhere:1").await == Err(ChangeError::InProgress) {
        tokio::time::sleep(HEARTBEAT).await;
    }
    eventually("all members know the new address", async || {
        let knows = |member: &Consensus| member.view().member(follower).unwrap().peer.address == "elsewhere:1";
        knows(&members[0]) && knows(&members[2])
    })
    .await;
    let taken = members[0]
        .update_member(follower, &Group::peer(members[2].identity().node).address)
        .await;
    assert!(taken.unwrap_err().to_string().contains("is the address of node"));
    assert!(members[0].update_member(99, "x:1").await.is_err());
    // No member could read it from the log.
    let long = format!("{}:1", "x".repeat(2_000));
    let refused = members[0].update_member(follower, &long).await.unwrap_err();
    assert!(refused.to_string().contains("limit"), "{refused}");
    bounded("the next write commits", commit(&members[0])).await;
}
