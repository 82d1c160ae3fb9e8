//! Commands that change the replicated state.

use cairn_blocks::{BlockKey, Depth};
use cairn_index::{Batch, Command, HolderId, Incarnation, Seq, SourceId, Tier};
use cairn_testkit::ops;
use cairn_testkit::sources;

/// Registers a source with one GPU cache.
pub fn registration() -> Command {
    let spec = sources::engine("http://10.0.0.1:8000", "p", 16, &[Tier::Gpu]);
    Command::RegisterSource { spec, resume: None }
}

/// Stores a new chain and removes most of the chain that was stored 2,000 batches earlier.
pub fn next_batch(incarnation: Incarnation, seq: u64) -> Command {
    let key = |seq: u64, block: u64| BlockKey((seq << 8 | block).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let holder = HolderId(0);
    let mut ops = vec![ops::store(
        holder,
        BlockKey(7),
        Depth(0),
        0,
        (1..=100).map(|block| key(seq, block)).collect(),
    )];
    if let Some(old) = seq.checked_sub(2_000).filter(|old| *old > 0) {
        ops.push(ops::remove(holder, key(old, 100), Depth(100), 60));
    }
    Command::Batches(vec![Batch {
        source: SourceId(0),
        incarnation,
        seq: Seq(seq),
        ops,
    }])
}
