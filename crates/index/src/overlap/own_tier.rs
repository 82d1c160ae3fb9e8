//! Computes how much of a prompt each worker has in its own CPU cache, whatever its GPU has. Peers can read only that cache.

use cairn_blocks::Depth;

use super::{DEPTHS, Prompt, Query};
use crate::reach::{ReachTables, ReachableHolder, WorkerReach};
use crate::{Residency, WorkerId};

/// An agent learns the size of a chunk from this number of chunks. Until then, it registers the size of a block.
const CHUNKS_TO_LEARN: u64 = 4;

/// The CPU cache that a worker has for itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OwnTier {
    /// The worker.
    pub worker: WorkerId,
    /// The end of the tokens of the prompt that an engine can load from the cache; `None` if the index lists no block at all there.
    pub end: Option<u32>,
    /// The tokens in a chunk; `None` until the cache has had enough blocks to show that.
    pub chunk_tokens: Option<u32>,
}

impl ReachTables {
    /// See [`crate::IndexState::own_tiers`].
    pub(crate) fn own_tiers(&self, residency: &Residency, query: &Query<'_>, have: u32) -> Vec<OwnTier> {
        let Some(pool) = self.pool(query.pool) else {
            return Vec::new();
        };
        let prompt = Prompt::new(query);
        let mut depths = DEPTHS.take();
        residency.match_prefix(prompt.keys, &mut depths);
        let of_worker = |reach: &WorkerReach| {
            let cpu = &reach.outer.cpu;
            let mut caches = cpu.own.iter().chain(&cpu.sparse);
            let cache = caches.find(|cache| residency.holder_blocks(cache.holder) > 0);
            let end = |cache: &ReachableHolder| {
                let from = (have - have % cache.fetch_unit) / prompt.block_size;
                let depth = match depths.get(cache.holder.0 as usize).copied().unwrap_or(0) {
                    _ if reach.rule.sparse_tiers => residency.last_held(cache.holder, prompt.keys).0,
                    prefix if prefix >= from => prefix,
                    _ => residency.match_from(cache.holder, prompt.keys, Depth(from)).0,
                };
                let held = depth.min(prompt.keys.len() as u32) * prompt.block_size;
                // For EAGLE and MTP, the last chunk is left out.
                let dropped = u32::from(reach.rule.recomputed_tokens > 0) * cache.fetch_unit;
                (held - held % cache.fetch_unit).saturating_sub(dropped)
            };
            let shows_chunk = |cache: &&ReachableHolder| {
                let tokens = residency.holder_blocks(cache.holder) * u64::from(prompt.block_size);
                tokens >= CHUNKS_TO_LEARN * u64::from(cache.fetch_unit)
            };
            OwnTier {
                worker: reach.worker,
                end: cache.map(end),
                chunk_tokens: cache.filter(shows_chunk).map(|cache| cache.fetch_unit),
            }
        };
        let tiers = pool.workers.iter().map(of_worker).collect();
        DEPTHS.set(depths);
        tiers
    }
}
