//! Gaps, replays, duplicates and reordering.

use cairn_index::{DegradedReason, SyncState};
use cairn_ingest::{EventBatch, RefusalReason, ReplayEnd};

use crate::stream::{fail_all, link, replays, rig};
use cairn_testkit::rig::{Options, Rig, batch, remove, store, tokens};

#[test]
fn gap_is_filled_by_a_replay() {
    let mut rig = rig();
    for i in [0, 1, 4] {
        rig.live(0, link(i));
    }
    assert_eq!(replays(&mut rig), [2]);
    assert_eq!(rig.sync_state(0), SyncState::Degraded(DegradedReason::Replaying));
    assert_eq!(rig.hit(&tokens(0, 80)), (32, 0), "known blocks stay during a replay");
    for i in [2, 3, 4] {
        rig.replayed(0, link(i));
    }
    rig.end_replay(ReplayEnd::Complete);
    assert_eq!(rig.hit(&tokens(0, 80)), (80, 0));
    assert_eq!(rig.sync_state(0), SyncState::Exact);
    assert_eq!(rig.members[0].source.stats().gaps, 0);
}

#[test]
fn borrowed_message_is_taken_only_if_it_must_wait() {
    let (mut lending, mut giving) = (rig(), rig());
    let mut lend = |i: u64| {
        let mut lent = link(i);
        lending.members[0].source.live_from(lending.now, &mut lent);
        lending.settle();
        giving.live(0, link(i));
        assert_eq!(lending.members[0].source.stats(), giving.members[0].source.stats());
        assert_eq!(
            lending.members[0].source.reported(),
            giving.members[0].source.reported()
        );
        lent
    };
    assert_eq!([lend(0), lend(1)], [link(0), link(1)], "each could be applied at once");
    assert_eq!(lend(3), EventBatch::default(), "it waits for the message before it");
    for rig in [&mut lending, &mut giving] {
        rig.replayed(0, link(2));
        rig.end_replay(ReplayEnd::Complete);
        assert_eq!(rig.hit(&tokens(0, 64)), (64, 0));
    }
}

#[test]
fn live_messages_during_a_replay_are_applied_in_order() {
    let mut rig = rig();
    rig.live(0, link(0));
    rig.live(0, link(3));
    rig.live(0, link(4));
    rig.replayed(0, link(1));
    rig.live(0, link(5));
    assert_eq!(rig.hit(&tokens(0, 96)), (32, 0));
    rig.replayed(0, link(2));
    assert_eq!(rig.hit(&tokens(0, 96)), (96, 0));
    rig.replayed(0, link(3));
    rig.end_replay(ReplayEnd::Complete);
    rig.live(0, link(6));
    assert_eq!(rig.hit(&tokens(0, 112)), (112, 0));
    assert_eq!(rig.members[0].source.stats().messages, 7);
}

#[test]
fn late_message_after_a_replay_is_ignored() {
    let mut rig = Rig::new(&Options::default());
    rig.members[0].source.connected(rig.now);
    rig.settle();
    assert_eq!(replays(&mut rig), [0]);
    // The engine's replay buffer no longer has the first messages.
    rig.replayed(0, batch(1_000, vec![store(&[1], None, &tokens(0, 16), 16)]));
    rig.end_replay(ReplayEnd::Complete);
    rig.live(0, batch(1_001, vec![store(&[2], Some(1), &tokens(16, 16), 16)]));
    rig.live(0, batch(998, vec![remove(&[1])]));
    assert_eq!(replays(&mut rig), [0u64; 0]);
    assert_eq!(rig.hit(&tokens(0, 32)), (32, 0));
    let stats = rig.members[0].source.stats();
    assert_eq!((stats.restarts, stats.refused.get(RefusalReason::Duplicate)), (0, 1));
}

#[test]
fn reordered_message_is_not_a_restart() {
    let mut rig = rig();
    for i in 0..4 {
        rig.live(0, link(i));
    }
    rig.live(0, link(1));
    assert_eq!(rig.members[0].source.stats().restarts, 0);
    assert_eq!(rig.hit(&tokens(0, 64)), (64, 0));
}

#[test]
fn replay_requests_only_the_missing_messages() {
    let mut rig = rig();
    for i in 0..50 {
        rig.live(0, link(i));
    }
    rig.live(0, link(53));
    assert_eq!(replays(&mut rig), [50]);
    let before = rig.hit(&tokens(0, 54 * 16));
    for i in 50..53 {
        rig.replayed(0, link(i));
        assert!(rig.hit(&tokens(0, 54 * 16)) >= before);
    }
    rig.end_replay(ReplayEnd::Complete);
    assert_eq!(rig.hit(&tokens(0, 54 * 16)), (54 * 16, 0));
    assert_eq!(rig.members[0].source.stats().messages, 54);
}

#[test]
fn idle_stream_finds_a_lost_last_message() {
    let mut rig = rig();
    rig.live(0, link(0));
    rig.tick(500);
    assert_eq!(replays(&mut rig), [0u64; 0]);
    rig.tick(600);
    assert_eq!(replays(&mut rig), [1]);
    rig.replayed(0, link(1));
    rig.end_replay(ReplayEnd::Complete);
    assert_eq!(rig.hit(&tokens(0, 32)), (32, 0));
    assert_eq!(rig.sync_state(0), SyncState::Exact);
    rig.tick(1_000);
    assert_eq!(replays(&mut rig), [2]);
}

#[test]
fn failed_replay_is_retried_a_limited_number_of_times() {
    let mut rig = rig();
    rig.live(0, link(0));
    rig.live(0, link(2));
    assert_eq!(fail_all(&mut rig)[..4], [1, 1, 1, 1]);
    assert_eq!(rig.sync_state(0), SyncState::Degraded(DegradedReason::Gap));
    assert_eq!(
        rig.members[0].source.stats().quarantined,
        1,
        "the lost message contained its parent"
    );
    rig.live(0, link(3));
    assert_eq!(rig.members[0].source.stats().messages, 3);
}

#[test]
fn first_message_shows_that_a_failed_replay_lost_nothing() {
    let mut rig = Rig::new(&Options::default());
    let now = rig.now;
    rig.members[0].source.connected(now);
    rig.settle();
    fail_all(&mut rig);
    assert_eq!(rig.sync_state(0), SyncState::Degraded(DegradedReason::Gap));
    rig.live(0, link(0));
    assert_eq!(rig.sync_state(0), SyncState::Exact);
}

#[test]
fn replay_without_reply_times_out() {
    let mut rig = rig();
    rig.live(0, link(0));
    rig.live(0, link(2));
    for _ in 0..16 {
        rig.tick(16_000);
    }
    assert_eq!(rig.sync_state(0), SyncState::Degraded(DegradedReason::Gap));
}

#[test]
fn buffer_for_live_messages_is_bounded() {
    let mut rig = rig();
    for i in 1..20_000u64 {
        rig.live(0, batch(i, Vec::new()));
    }
    let stats = rig.members[0].source.stats();
    assert!(stats.buffered <= 16 << 10);
    assert_eq!(stats.buffered + stats.refused.get(RefusalReason::BufferFull), 19_999);
    // The replay also contains the messages that didn't fit into the buffer.
    for i in 0..20_000u64 {
        rig.replayed(0, batch(i, Vec::new()));
    }
    rig.end_replay(ReplayEnd::Complete);
    assert_eq!(rig.sync_state(0), SyncState::Exact);
    assert_eq!(rig.members[0].source.stats().messages, 20_000);
}

#[test]
fn late_first_message_degrades_the_source() {
    let mut rig = Rig::new(&Options {
        capacity: 4,
        ..Options::default()
    });
    rig.members[0].source.connected(rig.now);
    rig.live(0, batch(700, vec![store(&[9], Some(8), &tokens(0, 16), 16)]));
    rig.replayed(0, batch(500, vec![store(&[5], None, &tokens(500, 16), 16)]));
    for i in 501..701 {
        rig.replayed(0, batch(i, Vec::new()));
    }
    rig.end_replay(ReplayEnd::Complete);
    assert_eq!(rig.sync_state(0), SyncState::Degraded(DegradedReason::Gap));
    assert_eq!(rig.hit(&tokens(500, 16)), (16, 0));
}
