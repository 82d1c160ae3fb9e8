//! Restarts of the engine, with and without a replay socket.

use cairn_index::{DegradedReason, SyncState};
use cairn_ingest::{EngineEvent, ReplayEnd};

use crate::stream::{fail_all, link, reconnect, replays, rig};
use cairn_testkit::rig::{Options, Rig, batch, batch_of_process, remove, store, tokens};

/// An engine without a replay socket, whose process started at 100.
fn without_replay() -> Rig {
    let mut rig = Rig::new(&Options {
        replay: false,
        ..Options::default()
    });
    rig.fresh(0);
    rig.members[0].source.process_started(rig.now, 100);
    rig
}

#[test]
fn equal_message_after_reconnect_means_no_restart() {
    let mut rig = rig();
    for i in 0..3 {
        rig.live(0, link(i));
    }
    reconnect(&mut rig);
    assert_eq!(replays(&mut rig), [2], "the last applied message is requested again");
    rig.replayed(0, link(2));
    rig.replayed(0, link(3));
    rig.end_replay(ReplayEnd::Complete);
    assert_eq!(rig.hit(&tokens(0, 64)), (64, 0));
    assert_eq!(rig.members[0].source.stats().restarts, 0);
}

#[test]
fn engine_without_messages_after_reconnect_has_restarted() {
    let mut rig = rig();
    for i in 0..3 {
        rig.live(0, link(i));
    }
    let old = rig.members[0].source.resume();
    reconnect(&mut rig);
    rig.end_replay(ReplayEnd::Complete);
    assert_eq!(rig.hit(&tokens(0, 48)), (0, 0));
    assert_ne!(rig.members[0].source.resume(), old);
    assert_eq!(rig.members[0].source.stats().restarts, 1);
}

#[test]
fn new_process_start_time_means_restart() {
    let mut rig = rig();
    rig.members[0].source.process_started(rig.now, 100);
    rig.live(0, link(0));
    rig.members[0].source.process_started(rig.now, 100);
    assert_eq!(rig.members[0].source.stats().restarts, 0);
    rig.members[0].source.process_started(rig.now, 101);
    rig.settle();
    assert_eq!(rig.hit(&tokens(0, 16)), (0, 0));
    assert_eq!(replays(&mut rig), [0]);
    rig.replayed(0, batch_of_process(1, 0, vec![store(&[9], None, &tokens(0, 16), 16)]));
    rig.end_replay(ReplayEnd::Complete);
    assert_eq!(rig.hit(&tokens(0, 16)), (16, 0));
    assert_eq!(rig.members[0].source.stats().restarts, 1);
}

#[test]
fn late_start_time_of_the_ended_process_is_ignored() {
    let mut rig = without_replay();
    rig.live(0, link(0));
    rig.members[0].source.process_started(rig.now, 101);
    rig.settle();
    rig.live(0, batch_of_process(1, 0, vec![store(&[9], None, &tokens(0, 16), 16)]));
    // A slow discovery began before the restart.
    rig.members[0].source.process_started(rig.now, 100);
    rig.members[0].source.process_started(rig.now, 101);
    rig.settle();
    assert_eq!(rig.members[0].source.stats().restarts, 1);
    assert_eq!(
        (rig.hit(&tokens(0, 16)), rig.sync_state(0)),
        ((16, 0), SyncState::Exact)
    );
}

#[test]
fn restart_without_replay_counts_once_and_keeps_new_blocks() {
    let mut rig = without_replay();
    for i in 0..3 {
        rig.live(0, link(i));
    }
    reconnect(&mut rig);
    let new = |i: u64| {
        let prompt = tokens(5_000 + i as u32 * 100, 16);
        batch_of_process(1, i, vec![store(&[100 + i], None, &prompt, 16)])
    };
    rig.live(0, new(0));
    // The metrics are read less often than events arrive, and so still have the old process.
    rig.members[0].source.process_started(rig.now, 100);
    rig.live(0, new(1));
    rig.members[0].source.process_started(rig.now, 101);
    rig.settle();
    rig.live(0, new(2));
    assert_eq!(rig.members[0].source.stats().restarts, 1);
    for i in 0..3u32 {
        assert_eq!(rig.hit(&tokens(5_000 + i * 100, 16)), (16, 0), "message {i}");
    }
    assert_eq!(rig.hit(&tokens(0, 48)), (0, 0));
    assert_eq!(rig.sync_state(0), SyncState::Exact);
    // The next restart shows only in the start time.
    rig.members[0].source.process_started(rig.now, 102);
    rig.settle();
    assert_eq!(rig.members[0].source.stats().restarts, 2);
}

#[test]
fn messages_of_a_broken_connection_do_not_belong_to_the_next_process() {
    let mut rig = without_replay();
    rig.live(0, link(0));
    reconnect(&mut rig);
    rig.live(0, batch(1, vec![store(&[100], None, &tokens(5_000, 16), 16)]));
    rig.settle();
    assert_eq!(rig.hit(&tokens(5_000, 16)), (16, 0));
    // The metrics show the next process before the subscription is back.
    rig.members[0].source.disconnected(rig.now);
    rig.members[0].source.process_started(rig.now, 101);
    rig.members[0].source.connected(rig.now);
    rig.settle();
    assert_eq!(rig.hit(&tokens(5_000, 16)), (0, 0));
}

#[test]
fn restart_without_replay_that_continues_the_numbers_keeps_new_blocks() {
    let mut rig = without_replay();
    let now = rig.now;
    rig.live(0, link(0));
    reconnect(&mut rig);
    // The agent was too late for message 0 of the new process.
    for i in 1..4 {
        let prompt = tokens(5_000 + i as u32 * 100, 16);
        rig.live(0, batch_of_process(1, i, vec![store(&[100 + i], None, &prompt, 16)]));
    }
    rig.members[0].source.process_started(now, 101);
    rig.settle();
    assert_eq!(rig.members[0].source.stats().restarts, 1);
    for i in 1..4u32 {
        assert_eq!(rig.hit(&tokens(5_000 + i * 100, 16)), (16, 0), "message {i}");
    }
    assert_eq!(rig.hit(&tokens(0, 16)), (0, 0));
    assert_eq!(rig.sync_state(0), SyncState::Degraded(DegradedReason::Gap));
    // Later messages belong to the known process.
    rig.tick(11_000);
    rig.live(0, batch_of_process(1, 4, vec![remove(&[101])]));
    assert_eq!(rig.hit(&tokens(5_100, 16)), (0, 0));
}

#[test]
fn first_message_after_restart_drops_old_blocks() {
    let mut rig = rig();
    for i in 0..3 {
        rig.live(0, link(i));
    }
    rig.live(
        0,
        batch_of_process(1, 0, vec![store(&[77], None, &tokens(9_000, 16), 16)]),
    );
    assert_eq!(rig.hit(&tokens(0, 48)), (0, 0));
    assert_eq!(replays(&mut rig), [0]);
    rig.replayed(
        0,
        batch_of_process(1, 0, vec![store(&[77], None, &tokens(9_000, 16), 16)]),
    );
    rig.end_replay(ReplayEnd::Complete);
    assert_eq!(rig.hit(&tokens(9_000, 16)), (16, 0));
}

#[test]
fn copy_counts_start_anew_after_restart() {
    let mut rig = rig();
    rig.live(0, link(0));
    rig.live(0, batch(1, vec![store(&[1], None, &tokens(0, 16), 16)]));
    let again = |seq, event: EngineEvent| batch_of_process(1, seq, vec![event]);
    rig.live(0, again(0, store(&[1], None, &tokens(0, 16), 16)));
    rig.replayed(0, again(0, store(&[1], None, &tokens(0, 16), 16)));
    rig.end_replay(ReplayEnd::Complete);
    assert_eq!(rig.hit(&tokens(0, 16)), (16, 0));
    rig.live(0, again(1, remove(&[1])));
    assert_eq!(rig.hit(&tokens(0, 16)), (0, 0));
}

#[test]
fn restart_with_more_messages_is_detected_by_content() {
    let mut rig = rig();
    for i in 0..3 {
        rig.live(0, link(i));
    }
    let new = |i: u64| {
        batch_of_process(
            1,
            i,
            vec![store(&[100 + i], None, &tokens(5_000 + i as u32 * 100, 16), 16)],
        )
    };
    reconnect(&mut rig);
    replays(&mut rig);
    rig.live(0, new(6));
    for i in 2..6 {
        rig.replayed(0, new(i));
    }
    assert_eq!(
        rig.hit(&tokens(0, 48)),
        (0, 0),
        "the old blocks are dropped before new ones are stored"
    );
    assert_eq!(replays(&mut rig), [0]);
    rig.end_replay(ReplayEnd::Complete);
    for i in 0..7 {
        rig.replayed(0, new(i));
    }
    rig.end_replay(ReplayEnd::Complete);
    for i in 0..7u32 {
        assert_eq!(rig.hit(&tokens(5_000 + i * 100, 16)), (16, 0), "{i}");
    }
    assert_eq!(rig.sync_state(0), SyncState::Exact);
    assert_eq!(rig.members[0].source.stats().restarts, 1);
}

#[test]
fn restart_is_detected_without_a_replay_socket() {
    let mut rig = Rig::new(&Options {
        replay: false,
        capacity: 8,
        ..Options::default()
    });
    rig.members[0].source.connected(rig.now);
    for i in 0..3 {
        rig.live(0, link(i));
    }
    assert_eq!(rig.sync_state(0), SyncState::Exact);
    rig.live(
        0,
        batch_of_process(1, 0, vec![store(&[50], None, &tokens(800, 16), 16)]),
    );
    assert_eq!((rig.hit(&tokens(0, 48)), rig.hit(&tokens(800, 16))), ((0, 0), (16, 0)));
    assert_eq!(rig.sync_state(0), SyncState::Exact);
}

#[test]
fn restart_is_detected_once_the_replay_socket_is_back() {
    let mut rig = rig();
    for i in 0..3 {
        rig.live(0, link(i));
    }
    reconnect(&mut rig);
    fail_all(&mut rig);
    assert_eq!(rig.sync_state(0), SyncState::Degraded(DegradedReason::Gap));
    replays(&mut rig);
    rig.tick(1_100);
    assert_eq!(replays(&mut rig), [2], "an idle stream keeps verifying the engine");
    rig.end_replay(ReplayEnd::Complete);
    assert_eq!(rig.members[0].source.stats().restarts, 1);
    assert_eq!(rig.hit(&tokens(0, 48)), (0, 0));
}

#[test]
fn unverifiable_engine_keeps_its_old_blocks_unverified() {
    let mut rig = rig();
    for i in 0..3 {
        rig.live(0, link(i));
    }
    reconnect(&mut rig);
    // The engine may have restarted, because nothing but the sequence number of its next message is as expected.
    rig.live(
        0,
        batch_of_process(1, 3, vec![store(&[900], None, &tokens(7_000, 16), 16)]),
    );
    fail_all(&mut rig);
    assert_eq!(rig.hit(&tokens(7_000, 16)), (16, 0));
    rig.tick(1_100);
    rig.end_replay(ReplayEnd::Complete);
    assert_eq!(rig.sync_state(0), SyncState::Degraded(DegradedReason::Gap));
    assert_eq!(rig.members[0].source.stats().unverified, 3);
    for i in 4..12u64 {
        rig.live(
            0,
            batch_of_process(
                1,
                i,
                vec![store(&[900 + i], None, &tokens(7_000 + i as u32 * 16, 16), 16)],
            ),
        );
    }
    assert_eq!((rig.sync_state(0), rig.hit(&tokens(0, 48))), (SyncState::Exact, (0, 0)));
}

#[test]
fn late_replay_verifies_all_blocks_again() {
    let mut rig = rig();
    for i in 0..3 {
        rig.live(0, link(i));
    }
    reconnect(&mut rig);
    fail_all(&mut rig);
    assert_eq!(rig.members[0].source.stats().unverified, 3);
    replays(&mut rig);
    rig.tick(1_100);
    for i in 2..5 {
        rig.replayed(0, link(i));
    }
    rig.end_replay(ReplayEnd::Complete);
    assert_eq!(rig.sync_state(0), SyncState::Exact);
    assert_eq!(rig.members[0].source.stats().unverified, 0);
    assert_eq!(rig.hit(&tokens(0, 80)), (80, 0));
}
