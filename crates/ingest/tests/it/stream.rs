//! The event stream of an engine: order, restarts and lost events.

mod engine_restarts;
mod lost_events;
mod stream_order;

use cairn_ingest::{EventBatch, ReplayEnd};
use cairn_testkit::rig::{Options, Rig, batch, store, tokens};

/// Message `i` of a stream in which each message appends one block to a chain.
pub fn link(i: u64) -> EventBatch {
    let parent = i.checked_sub(1).map(|p| p + 1);
    batch(i, vec![store(&[i + 1], parent, &tokens(i as u32 * 16, 16), 16)])
}

pub fn rig() -> Rig {
    let mut rig = Rig::new(&Options {
        capacity: 8,
        ..Options::default()
    });
    rig.fresh(0);
    rig
}

pub fn replays(rig: &mut Rig) -> Vec<u64> {
    std::mem::take(&mut rig.members[0].replays)
}

pub fn reconnect(rig: &mut Rig) {
    rig.members[0].source.disconnected(rig.now);
    rig.members[0].source.connected(rig.now);
    rig.settle();
}

/// Lets every replay fail until the source gives up. Returns the requests.
pub fn fail_all(rig: &mut Rig) -> Vec<u64> {
    let mut asked = replays(rig);
    for _ in 0..8 {
        rig.end_replay(ReplayEnd::Failed);
        rig.tick(250);
        asked.extend(replays(rig));
    }
    asked
}
