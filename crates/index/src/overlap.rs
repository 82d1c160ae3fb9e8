//! Computes how much of a prompt each worker can reuse from the caches within reach.

mod own_tier;

use std::cell::Cell;

use cairn_blocks::{BlockKey, BlockSize, Depth};

use crate::engine_type::Loading;
use crate::reach::{CommonCache, ReachTables, ReachableDirectory, ReachableHolder, TierReach, WorkerReach};
use crate::{HolderId, Residency, ReuseRule, WorkerId};

pub use own_tier::OwnTier;

/// SGLang loads nothing from storage if it finds fewer tokens there (`prefetch_threshold`).
const SGLANG_LOAD_TOKENS_MIN: u32 = 256;

/// A prompt to look up.
#[derive(Clone, Copy, Debug)]
pub struct Query<'a> {
    /// Name of the pool that serves the prompt.
    pub pool: &'a str,
    /// Keys of the prompt's full blocks, or a prefix of these keys.
    pub keys: &'a [BlockKey],
    /// Length of the prompt in tokens.
    pub prompt_tokens: u32,
    /// The pool's canonical block size, which `keys` are based on.
    pub block_size: BlockSize,
    /// Keys of the prompt's leading complete chunks ([`cairn_blocks::chunk_keys`]), for each rule in
    /// [`crate::Registry::chunk_rules`] and of the pool's directories. Empty if the pool has no stores, or if the prompt can't be in a store.
    pub chunks: &'a [Vec<BlockKey>],
}

/// Number of prompt tokens that one worker can reuse. The prefix consists of `gpu` tokens, then `cpu` tokens, then
/// `shared` tokens.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Overlap {
    /// Tokens in the worker's own GPU cache.
    ///
    /// An engine stops the GPU lookup at the first missing block and then queries the KV connector; so later GPU blocks
    /// give no credit.
    pub gpu: u32,
    /// Additional tokens in the best CPU cache that the worker can read.
    pub cpu: u32,
    /// Additional tokens in the best shared cache that the worker can read.
    pub shared: u32,
}

impl Overlap {
    /// Total number of reusable tokens.
    #[must_use]
    pub fn total(&self) -> u32 {
        self.gpu + self.cpu + self.shared
    }
}

/// The overlap of a prompt with the caches of one worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WorkerOverlap {
    /// The worker.
    pub worker: WorkerId,
    /// The tokens that the worker can reuse.
    pub overlap: Overlap,
}

thread_local! {
    /// Prefix length by holder id. Reused between queries to avoid allocations.
    static DEPTHS: Cell<Vec<u32>> = const { Cell::new(Vec::new()) };
}

impl ReachTables {
    /// See [`crate::IndexState::overlap`].
    pub(crate) fn overlap(&self, residency: &Residency, query: &Query<'_>, out: &mut Vec<WorkerOverlap>) {
        out.clear();
        let Some(pool) = self.pool(query.pool) else { return };
        let prompt = Prompt::new(query);
        let mut depths = DEPTHS.take();
        residency.match_prefix(prompt.keys, &mut depths);
        let mut common = CommonPrefixes::new(residency, prompt.keys, &pool.common, &depths);
        let mut chunks = Vec::new();
        if pool.has_stores {
            query
                .chunks
                .iter()
                .for_each(|keys| residency.match_chunks(keys, &mut chunks));
        }
        for reach in &pool.workers {
            let (cpu_reach, shared_reach) = (&reach.outer.cpu, &reach.outer.shared);
            let gpu = reach.gpu.map_or(0, |gpu| {
                if reach.rule == ReuseRule::default() {
                    let depth = depths.get(gpu.holder.0 as usize).copied().unwrap_or(0);
                    return prompt.tokens(depth, gpu.fetch_unit);
                }
                prompt.reused_tokens(residency, &depths, gpu, reach.rule)
            });
            let worker = reach.worker;
            if !reach.reads_other_tiers {
                let overlap = Overlap { gpu, cpu: 0, shared: 0 };
                out.push(WorkerOverlap { worker, overlap });
                continue;
            }
            let end = |depth, unit| match reach.loading {
                Loading::Chunks => prompt.offloaded_tokens(depth, unit, gpu, reach.rule),
                Loading::Pages => prompt.tokens(depth, unit),
            };
            let cpu = prompt.additional_tokens(residency, &depths, &mut common, cpu_reach, gpu, end);
            let cpu = cpu.max(prompt.chunk_tokens(&cpu_reach.stores, &chunks).saturating_sub(gpu));
            let cpu = cpu.max(prompt.sparse_tokens(residency, cpu_reach, gpu, reach.loading));
            let have = gpu + cpu;
            let whole_units = |depth, unit| prompt.tokens(depth, unit);
            let shared = prompt.additional_tokens(residency, &depths, &mut common, shared_reach, have, whole_units);
            let shared = shared.max(prompt.chunk_tokens(&shared_reach.stores, &chunks).saturating_sub(have));
            let shared = shared.max(prompt.sparse_tokens(residency, shared_reach, have, reach.loading));
            let in_files = |directory: &ReachableDirectory| {
                let files = files_end(residency, query.chunks, &chunks, *directory, have);
                prompt.loaded_end(files, directory.store.fetch_unit, reach, gpu, have)
            };
            let shared = shared.max(reach.directories.iter().map(in_files).max().unwrap_or(have) - have);
            let overlap = Overlap { gpu, cpu, shared };
            out.push(WorkerOverlap { worker, overlap });
        }
        DEPTHS.set(depths);
    }

    /// See [`crate::IndexState::kept_tokens`].
    pub(crate) fn kept_tokens(&self, residency: &Residency, query: &Query<'_>) -> u32 {
        let pool = self.pool(query.pool).filter(|pool| pool.has_sparse);
        pool.map_or(0, |_| {
            residency
                .known_prefix(query.keys)
                .0
                .saturating_mul(query.block_size.tokens())
        })
    }
}

/// The number of tokens up to which a directory has all files of a prompt after the first `have` tokens. An engine needs no file of what
/// it has itself. `held` is the number of leading files in each holder.
fn files_end(
    residency: &Residency,
    rules: &[Vec<BlockKey>],
    held: &[u32],
    directory: ReachableDirectory,
    have: u32,
) -> u32 {
    let store = directory.store;
    let exists = |key: BlockKey| residency.match_from(store.holder, &[key], Depth(0)).0 > 0;
    let first = have / store.fetch_unit;
    let mut files = held.get(store.holder.0 as usize).copied().unwrap_or(0);
    if files < first {
        let run = |keys: &Vec<BlockKey>| keys.iter().skip(first as usize).take_while(|key| exists(**key)).count();
        files = first + rules.iter().map(run).max().unwrap_or(0) as u32;
    }
    if directory.lists_ends {
        let is_end = |files: &u32| {
            let mut last = rules.iter().filter_map(|keys| keys.get(*files as usize - 1));
            last.any(|key| exists(crate::Directory::end_key(*key)))
        };
        files = (first + 1..=files).rev().find(is_end).unwrap_or(0);
    }
    files.saturating_mul(store.fetch_unit)
}

/// The prompt's cached prefix in each cache that several engines report.
struct CommonPrefixes<'a> {
    residency: &'a Residency,
    keys: &'a [BlockKey],
    caches: &'a [CommonCache],
    found: Vec<CommonPrefix>,
}

/// The prompt's cached prefix in one such cache.
struct CommonPrefix {
    /// Length of the prefix in blocks.
    prefix: u32,
    /// Depth of the prompt's last block in the cache; `None` until needed.
    last: Option<u32>,
    /// Memoised searches beyond the prefix: the starting depth, and the depth reached.
    later: Vec<(u32, u32)>,
}

impl<'a> CommonPrefixes<'a> {
    fn new(residency: &'a Residency, keys: &'a [BlockKey], caches: &'a [CommonCache], depths: &[u32]) -> Self {
        let prefix = |cache: &CommonCache| {
            let held = |holder: &HolderId| depths.get(holder.0 as usize).copied();
            let mut prefix = cache.holders.iter().filter_map(held).max().unwrap_or(0);
            // Without the first block in one of the holders, there is no prefix.
            if prefix > 0 && cache.holders.len() > 1 {
                prefix = residency.match_any(&cache.holders, keys, Depth(prefix)).0;
            }
            CommonPrefix {
                prefix,
                last: None,
                later: Vec::new(),
            }
        };
        Self {
            residency,
            keys,
            caches,
            found: caches.iter().map(prefix).collect(),
        }
    }

    /// The depth up to which a cache has the blocks after depth `from`.
    fn depth(&mut self, cache: usize, from: u32) -> u32 {
        let holders = &self.caches[cache].holders;
        let found = &mut self.found[cache];
        if found.prefix >= from {
            return found.prefix;
        }
        let last = || self.residency.last_held_by_any(holders, self.keys).0;
        if *found.last.get_or_insert_with(last) <= from {
            return from;
        }
        if let Some((_, depth)) = found.later.iter().find(|(start, _)| *start == from) {
            return *depth;
        }
        let depth = self.residency.match_any(holders, self.keys, Depth(from)).0;
        found.later.push((from, depth));
        depth
    }
}

/// The reusable part of a prompt: complete blocks, without the last token, which engines always compute.
///
/// `length` is the whole prompt's, `tokens_max` one less. Both are in tokens.
struct Prompt<'a> {
    keys: &'a [BlockKey],
    block_size: u32,
    length: u32,
    tokens_max: u32,
}

impl<'a> Prompt<'a> {
    fn new(query: &Query<'a>) -> Self {
        let block_size = query.block_size.tokens();
        let full = (query.prompt_tokens / block_size) as usize;
        let keys = &query.keys[..query.keys.len().min(full)];
        Self {
            keys,
            block_size,
            length: query.prompt_tokens,
            tokens_max: query.prompt_tokens.saturating_sub(1),
        }
    }

    /// Number of tokens that a holder with the first `depth` blocks can provide.
    fn tokens(&self, depth: u32, fetch_unit: u32) -> u32 {
        if depth == 0 {
            return 0;
        }
        let tokens = (depth.min(self.keys.len() as u32) * self.block_size).min(self.tokens_max);
        tokens - tokens % fetch_unit
    }

    /// Number of tokens that an engine with this rule reuses from its GPU cache.
    fn reused_tokens(&self, residency: &Residency, depths: &[u32], gpu: ReachableHolder, rule: ReuseRule) -> u32 {
        let cached = if rule.sparse {
            // vLLM's search for hybrid models looks one block further if it drops that block again.
            let most = if rule.recomputed_tokens > 0 {
                self.length
            } else {
                self.tokens_max
            };
            self.last_end(residency, gpu, most)
        } else {
            let depth = depths.get(gpu.holder.0 as usize).copied().unwrap_or(0);
            self.tokens(depth, gpu.fetch_unit)
        };
        cached.saturating_sub(rule.recomputed_tokens)
    }

    /// The last end of a fetch unit within the first `most` tokens at which a sparse holder has a block.
    fn last_end(&self, residency: &Residency, holder: ReachableHolder, most: u32) -> u32 {
        let mut most = most - most % holder.fetch_unit;
        loop {
            let blocks = self.keys.len().min((most / self.block_size) as usize);
            let end = residency.last_held(holder.holder, &self.keys[..blocks]).0 * self.block_size;
            if end.is_multiple_of(holder.fetch_unit) {
                return end;
            }
            most = end - end % holder.fetch_unit;
        }
    }

    /// The largest number of tokens after the first `have` that a sparse cache outside of the GPU can provide.
    #[inline]
    fn sparse_tokens(&self, residency: &Residency, caches: &TierReach, have: u32, loading: Loading) -> u32 {
        let more = |cache: &ReachableHolder| {
            let keys = &self.keys[..self.keys.len().min((self.tokens_max / self.block_size) as usize)];
            let end = residency.last_held(cache.holder, keys).0 * self.block_size;
            // vLLM loads less than a chunk only for the tail of a prompt, which ends inside of one.
            let least = match loading {
                Loading::Chunks if end.is_multiple_of(cache.fetch_unit) => cache.fetch_unit,
                Loading::Chunks | Loading::Pages => 0,
            };
            end.checked_sub(have).filter(|more| *more >= least).unwrap_or(0)
        };
        let filled = caches
            .sparse
            .iter()
            .filter(|cache| residency.holder_blocks(cache.holder) > 0);
        filled.map(more).max().unwrap_or(0)
    }

    /// The end of what vLLM's offloading connector loads from a CPU tier with the first `depth` blocks, when `have` tokens
    /// are on the GPU.
    ///
    /// The connector loads whole chunks and never less than one, up to the end of the prompt. For EAGLE and MTP, the
    /// last chunk is left out (`_lookup_complete_chunks` in vLLM's `offloading/scheduler.py`).
    fn offloaded_tokens(&self, depth: u32, chunk: u32, have: u32, rule: ReuseRule) -> u32 {
        let held = (depth.min(self.keys.len() as u32) * self.block_size).min(self.length);
        let mut end = held - held % chunk;
        if rule.recomputed_tokens > 0 {
            end = end.saturating_sub(chunk);
        }
        if end < have + chunk {
            return have;
        }
        end.min(self.tokens_max)
    }

    /// The end of a worker's hit, if a directory has the files of `chunk` tokens each up to `files_end`. The worker has `gpu` tokens on
    /// the GPU, and `have` with its CPU cache.
    fn loaded_end(&self, files_end: u32, chunk: u32, reach: &WorkerReach, gpu: u32, have: u32) -> u32 {
        let (end, least) = match reach.loading {
            Loading::Chunks => (files_end, gpu.saturating_add(chunk)),
            Loading::Pages => (
                files_end.min(self.tokens_max - self.tokens_max % chunk),
                have.saturating_add(SGLANG_LOAD_TOKENS_MIN),
            ),
        };
        if end < least {
            return have;
        }
        end.min(self.tokens_max).max(have)
    }

    /// The end of what an engine loads from the best of these stores. The engine looks for the chunks from the prompt's
    /// start, and loads complete chunks.
    fn chunk_tokens(&self, stores: &[ReachableHolder], held: &[u32]) -> u32 {
        let end = |store: &ReachableHolder| {
            let chunks = held.get(store.holder.0 as usize).copied().unwrap_or(0);
            chunks.saturating_mul(store.fetch_unit).min(self.tokens_max)
        };
        stores.iter().map(end).max().unwrap_or(0)
    }

    /// The largest number of tokens after the first `have` that a single cache can provide. `end` returns the end of
    /// what an engine reads from a cache, by the cache's block count and fetch unit.
    fn additional_tokens(
        &self,
        residency: &Residency,
        depths: &[u32],
        common: &mut CommonPrefixes<'_>,
        caches: &TierReach,
        have: u32,
        end: impl Fn(u32, u32) -> u32,
    ) -> u32 {
        let mut best = have;
        // A cache provides complete fetch units, and so also needs the earlier blocks of the unit that `have` ends in.
        let start = |unit: u32| (have - have % unit) / self.block_size;
        for &cache in &caches.common {
            let unit = common.caches[cache].fetch_unit;
            best = best.max(end(common.depth(cache, start(unit)), unit));
        }
        for reachable in &caches.own {
            let from = start(reachable.fetch_unit);
            let prefix = depths.get(reachable.holder.0 as usize).copied().unwrap_or(0);
            let depth = if prefix >= from {
                prefix
            } else {
                residency.match_from(reachable.holder, self.keys, Depth(from)).0
            };
            best = best.max(end(depth, reachable.fetch_unit));
        }
        best - have
    }
}
