//! LMCache's caches in an index that is restored from a backup.

use cairn_index::{Batch, Command, IndexState, Op, Seq};

use super::names::{self, AGENT, Cache};
use super::stream::AFTER_GAP;

/// Treats the events since the backup as lost: unlike agents, LMCache's servers can't report the caches again.
pub(crate) fn mark_gap(state: &mut IndexState) {
    let sources = state.registry().sources.iter();
    let batches = sources.filter(|(_, source)| source.agent == AGENT).map(|(id, source)| {
        let mut ops = vec![Op::SyncState(AFTER_GAP)];
        if let Some((_, Cache::L1 { .. })) = names::parse(&source.name) {
            ops.extend(source.holders.iter().map(|&holder| Op::Clear { holder }));
        }
        Batch {
            source: *id,
            incarnation: source.incarnation,
            seq: Seq(source.seq.0.saturating_add(1)),
            ops,
        }
    });
    let command = Command::Batches(batches.collect());
    state.apply(state.applied(), &command);
}
