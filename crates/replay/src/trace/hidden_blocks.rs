//! Blocks that engines had cached although no earlier prompt of a recording has the blocks. Only the recorded numbers
//! of cached tokens reveal such blocks.
//!
//! Hidden blocks are outputs that the next turn repeats, and prefixes from before the recording.

use cairn_fleet::engine_model::Micros;
use cairn_fleet::engine_model::hash::LookupMap;

use super::Trace;

/// Time after the start during which a surplus of cached tokens is from before the recording. Conversations hardly
/// pause for longer.
const WARM_FOR: Micros = Micros(300_000_000);

/// The hidden blocks of one row.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Hidden {
    /// The number in the trace of the last block that the row's output fills; 0 if no later prompt has such a block.
    pub(crate) answer_last: u32,
    /// Leading tokens that were cached before the recording.
    pub(crate) warm_tokens: u32,
}

/// One entry for each of the trace's objects `recorded`, by number. Entry 0 means nothing.
pub(super) fn find(trace: &Trace) -> Vec<Hidden> {
    let Some(first) = trace.rows.first().filter(|_| !trace.recorded.all().is_empty()) else {
        return Vec::new();
    };
    let (chains, block) = (&trace.chains, trace.block);
    let mut hidden = vec![Hidden::default(); trace.recorded.all().len() + 1];
    let mut is_seen = vec![false; chains.len() + 1];
    // The latest row whose prompt ends with each block.
    let mut ending: LookupMap<u32, usize> = LookupMap::default();
    let (mut new, mut unshown, mut balance) = (Vec::new(), Vec::new(), 0i64);
    for (index, row) in trace.rows.iter().enumerate() {
        let mut shared = row.last;
        new.clear();
        while shared != 0 && !std::mem::replace(&mut is_seen[shared as usize], true) {
            new.push(shared);
            shared = chains.parent(shared);
        }
        new.reverse();
        let depth = chains.depth(shared);
        let cached = trace.recorded(row).and_then(|recorded| recorded.cached_tokens);
        // The new blocks that the row's engine had; `None` if that engine lacked even the old blocks.
        let surplus = cached.and_then(|tokens| (tokens / block).checked_sub(depth));
        let mut explained = 0;
        if let Some(earlier) = ending.remove(&shared).filter(|_| shared != 0) {
            let turn = &trace.rows[earlier];
            let filled = ((turn.input + turn.output - 1) / block).saturating_sub(depth);
            explained = surplus.unwrap_or(filled).min(filled).min(new.len() as u32);
            let last = new[..explained as usize].last().copied().unwrap_or(0);
            if surplus.is_none() {
                unshown.push((turn.recorded as usize, last));
            } else if filled > 0 && !new.is_empty() {
                hidden[turn.recorded as usize].answer_last = last;
                balance += if explained > 0 { 1 } else { -1 };
            }
        }
        if surplus > Some(explained) && row.at.since(first.at) < WARM_FOR {
            hidden[row.recorded as usize].warm_tokens = cached.unwrap_or(0).min(row.input - 1);
        }
        ending.insert(row.last, index);
    }
    // The turns that have missed the cache are like most others.
    for (earlier, last) in unshown.into_iter().filter(|_| balance > 0) {
        hidden[earlier].answer_last = last;
    }
    hidden
}
