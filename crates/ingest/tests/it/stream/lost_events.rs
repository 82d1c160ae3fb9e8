//! Events that are lost for good: the blocks from before are unverified until the engine confirms or refutes each
//! block.

use cairn_index::{DegradedReason, SyncState};
use cairn_ingest::{AuditOutcome, EngineEvent, ReplayEnd};

use crate::stream::{link, rig};
use cairn_testkit::rig::{Rig, batch, keys, remove, store, tokens};

/// Loses message 2 for good. Two blocks were held before.
fn with_lost_batch() -> Rig {
    let mut rig = rig();
    rig.live(0, link(0));
    rig.live(0, link(1));
    rig.live(0, batch(3, vec![store(&[50], None, &tokens(900, 16), 16)]));
    rig.replayed(0, batch(3, vec![store(&[50], None, &tokens(900, 16), 16)]));
    rig.end_replay(ReplayEnd::Complete);
    rig
}

#[test]
fn lost_events_degrade_until_the_cache_is_replaced() {
    let mut rig = with_lost_batch();
    let stats = rig.members[0].source.stats();
    assert_eq!((stats.gaps, stats.lost_batches, stats.unverified), (1, 1, 2));
    assert_eq!(rig.sync_state(0), SyncState::Degraded(DegradedReason::Gap));
    assert_eq!(
        (rig.hit(&tokens(0, 32)), rig.hit(&tokens(900, 16))),
        ((32, 0), (16, 0)),
        "known blocks still count"
    );
    for i in 4..10u64 {
        rig.live(
            0,
            batch(i, vec![store(&[100 + i], None, &tokens(2_000 + i as u32 * 16, 16), 16)]),
        );
        assert_eq!(rig.sync_state(0), SyncState::Degraded(DegradedReason::Gap));
    }
    rig.live(0, batch(10, vec![store(&[110], None, &tokens(3_000, 16), 16)]));
    assert_eq!(rig.sync_state(0), SyncState::Exact);
    assert_eq!(rig.hit(&tokens(0, 32)), (0, 0));
    assert_eq!(rig.hit(&tokens(900, 16)), (16, 0), "stored after the gap");
    assert_eq!(rig.members[0].source.stats().unverified_expired, 2);
    assert_eq!(rig.audit(0), AuditOutcome::Equal);
}

#[test]
fn reused_tokens_confirm_or_drop_unverified_blocks() {
    let mut rig = with_lost_batch();
    rig.members[0].source.cached_tokens(None, &keys(&tokens(0, 48)), 16);
    rig.settle();
    assert_eq!(rig.hit(&tokens(0, 32)), (16, 0));
    let stats = rig.members[0].source.stats();
    assert_eq!(
        (stats.unverified, stats.unverified_confirmed, stats.unverified_removed),
        (0, 1, 1)
    );
}

#[test]
fn recomputed_last_block_stays_unverified() {
    let mut rig = with_lost_batch();
    rig.members[0].source.cached_tokens(None, &keys(&tokens(0, 32)), 16);
    rig.settle();
    assert_eq!(rig.hit(&tokens(0, 32)), (32, 0));
}

#[test]
fn block_below_unverified_blocks_confirms_them() {
    let mut rig = with_lost_batch();
    rig.live(0, batch(4, vec![store(&[3], Some(2), &tokens(32, 16), 16)]));
    assert_eq!(rig.members[0].source.stats().unverified, 0);
    for i in 5..11u64 {
        rig.live(
            0,
            batch(i, vec![store(&[100 + i], None, &tokens(2_000 + i as u32 * 16, 16), 16)]),
        );
    }
    assert_eq!(rig.sync_state(0), SyncState::Exact);
    assert_eq!(rig.hit(&tokens(0, 48)), (48, 0));
}

#[test]
fn block_below_dropped_blocks_restores_them() {
    let mut rig = with_lost_batch();
    for i in 4..11u64 {
        rig.live(
            0,
            batch(i, vec![store(&[100 + i], None, &tokens(2_000 + i as u32 * 16, 16), 16)]),
        );
    }
    assert_eq!(rig.hit(&tokens(0, 32)), (0, 0));
    // The engine held the blocks all along. A cache hit emits no event.
    rig.live(0, batch(11, vec![store(&[3], Some(2), &tokens(32, 16), 16)]));
    assert_eq!(rig.hit(&tokens(0, 48)), (48, 0));
    assert_eq!(rig.audit(0), AuditOutcome::Equal);
}

#[test]
fn clear_after_lost_events_makes_the_source_exact() {
    let mut rig = with_lost_batch();
    rig.live(0, batch(4, vec![EngineEvent::Cleared]));
    assert_eq!(rig.sync_state(0), SyncState::Exact);
    assert_eq!(rig.hit(&tokens(0, 32)), (0, 0));
}

#[test]
fn lost_events_empty_the_quarantine() {
    let mut rig = rig();
    rig.live(0, batch(0, vec![store(&[2], Some(1), &tokens(16, 16), 16)]));
    // The lost message contains the quarantined block's removal.
    rig.live(0, batch(2, Vec::new()));
    rig.replayed(0, batch(2, Vec::new()));
    rig.end_replay(ReplayEnd::Complete);
    rig.live(0, batch(3, vec![store(&[1, 2], None, &tokens(0, 32), 16)]));
    assert_eq!(rig.hit(&tokens(0, 32)), (32, 0));
    rig.live(0, batch(4, vec![remove(&[2])]));
    assert_eq!(rig.hit(&tokens(0, 32)), (16, 0));
}

#[test]
fn confirmed_block_counts_one_copy() {
    let mut rig = rig();
    let again = || store(&[1], None, &tokens(0, 16), 16);
    rig.live(0, batch(0, vec![again(), again()]));
    rig.live(0, batch(2, Vec::new()));
    rig.replayed(0, batch(2, Vec::new()));
    rig.end_replay(ReplayEnd::Complete);
    rig.live(0, batch(3, vec![store(&[2], Some(1), &tokens(16, 16), 16)]));
    rig.live(0, batch(4, vec![remove(&[2]), remove(&[1])]));
    assert_eq!(rig.hit(&tokens(0, 32)), (0, 0));
}
