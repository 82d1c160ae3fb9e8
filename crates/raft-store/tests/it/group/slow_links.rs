//! Members behind links on which a full request takes many heartbeats. Each entry must cross such a link about once.

use std::time::Duration;

use cairn_index::{Command, Sealed, codec};
use cairn_raft_store::Consensus;
use cairn_testkit::{HANG, bounded, eventually};

use crate::harness::{Group, HEARTBEAT, commit};

const ENTRY_BYTES: usize = 64 << 10;
/// Enough for a search in several steps, and for more than one full request.
const ENTRIES: usize = 60;
const BYTES_PER_S: f64 = 8e6;
/// A call has time for only one of the long round trips.
const ROUND_TRIPS: [Duration; 2] = [Duration::ZERO, HEARTBEAT.checked_div(2).unwrap()];

fn group_that_keeps_its_log() -> Group {
    Group {
        snapshot_after_entries: u64::MAX,
        ..Group::new()
    }
}

async fn write(leader: &Consensus, entries: usize) {
    let command = codec::encode_command(&Command::Stage {
        offset: 0,
        part: Sealed::new(&vec![7; ENTRY_BYTES]),
    });
    for _ in 0..entries {
        let pending = leader.propose(command.clone().into()).await.unwrap();
        pending.wait().await.unwrap();
    }
}

async fn catches_up(member: &Consensus, leader: &Consensus) {
    let applied = leader.view().applied;
    eventually("the member catches up", async || member.view().applied >= applied).await;
}

/// A change of the members ends the leader's connections, so a request that is on its way may be sent again.
fn assert_carried(group: &Group, id: u64, entries: usize, repeated_requests: usize) {
    let carried = group.network.carried(id);
    let limit = (entries + 1) * ENTRY_BYTES + repeated_requests * (2 << 20);
    assert!(carried < limit, "{carried} bytes for {entries} entries");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn empty_member_joins_over_a_slow_link() {
    for round_trip in ROUND_TRIPS {
        let group = group_that_keeps_its_log();
        let leader = group.start_all(1).await.remove(0);
        write(&leader, ENTRIES).await;

        group.network.limit(2, BYTES_PER_S, round_trip);
        let joining = group.start(2).await;
        let added = bounded("the member joins", leader.add_member(2, Group::peer(2), HANG)).await;
        added.unwrap();
        catches_up(&joining, &leader).await;
        assert_carried(&group, 2, ENTRIES, 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_sends_only_what_members_lack() {
    for round_trip in ROUND_TRIPS {
        let group = group_that_keeps_its_log();
        let members = group.start_all(3).await;
        let [old, new, lagging] = [0, 1, 2].map(|at| members[at].identity().node);
        write(&members[0], ENTRIES / 4).await;
        catches_up(&members[2], &members[0]).await;
        group.network.cut_off.lock().insert(lagging);
        write(&members[0], ENTRIES).await;

        group.network.limit(old, BYTES_PER_S, round_trip);
        group.network.limit(lagging, BYTES_PER_S, round_trip);
        eventually("the other member leads", async || {
            members[0].hand_over(|id| id == new).await;
            members[1].view().leads
        })
        .await;
        bounded("a write commits", commit(&members[1])).await;
        assert_carried(&group, old, 0, 0);

        // openraft lets a former leader try its last request once more.
        *group.network.cut_off.lock() = [old].into();
        catches_up(&members[2], &members[1]).await;
        assert_carried(&group, lagging, ENTRIES, 0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_gets_a_snapshot_over_a_slow_link() {
    let group = Group::new();
    let leader = group.start_all(1).await.remove(0);
    write(&leader, ENTRIES / 2).await;
    eventually("the log is purged", async || leader.view().purged > 0).await;

    group.network.limit(2, BYTES_PER_S / 8.0, Duration::ZERO);
    let joining = group.start(2).await;
    let added = bounded("the member joins", leader.add_member(2, Group::peer(2), HANG)).await;
    added.unwrap();
    catches_up(&joining, &leader).await;
    assert!(joining.view().snapshot > 0);
    assert_carried(&group, 2, ENTRIES / 2, 0);
}
