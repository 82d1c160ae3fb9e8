//! What one engine rank holds, and the changes to report to the index.
//!
//! Each part owns its state, which only the part's methods change:
//!
//! - [`blocks`]: the tree of engine blocks, which resolves engine hashes, derives block keys, and counts copies per
//!   tier.
//! - [`reports`]: the only way to the index. Whenever the copies of a block change, `Reports::update` compares the
//!   block with the reported state, and queues an op on a difference. A report of all blocks is the same comparison for
//!   each block.
//! - [`unverified`]: which blocks were held before events were lost, and whether the engine still has them.
//! - [`quarantine`]: blocks whose parent or tokens aren't known yet. Such blocks are never attached to the root.
//! - [`orphans`]: finds the parents of these blocks with the keys of prompts.
//! - [`inferred`]: blocks that the engine reused but never announced.
//! - [`connector`]: blocks that a KV connector stores outside of the GPU, without reporting removals.
//! - [`groups`]: which of the engine's cache groups counts.
//! - [`ends`]: where a hit can end, in models with window or state layers. [`group_blocks`] has the blocks of these layers.
//! - [`optional_windows`]: the window groups that a hit doesn't need.
//! - [`tails`]: ends inside of a block, which only the keys of a prompt can place.
//! - [`guessed`]: ends of an engine whose events omit states.
//! - [`cache_size`]: how much the GPU cache really keeps.
//! - [`reuse`]: what store events show about the engine's cache reuse.
//!
//! [`Mirror`] applies the events to these parts ([`store`] and [`remove`]). All changes of copies go through
//! `Mirror::set_copies`, so no other code has to think of the index.
//!
//! `AllBlocksCleared` names no tier, so Cairn clears all tiers and accepts too little credit for CPU copies that survive.

mod blocks;
mod cache_size;
mod connector;
mod ends;
mod group_blocks;
mod groups;
mod guessed;
mod inferred;
mod key_index;
mod known_keys;
mod namespace;
mod op_queue;
mod optional_windows;
mod orphans;
mod quarantine;
mod remove;
mod reports;
mod restore;
mod reuse;
mod store;
mod tails;
mod unverified;

use cairn_blocks::{BlockSize, ClusterSeed};
use cairn_index::{HolderDigest, HolderId, Tier};

use crate::outbox::ReportedBlocks;
use crate::{CacheTraits, EngineEvent, Medium, PromptEnd, RefusalCounts, RefusalReason};
pub(crate) use blocks::{Blocks, Details, MAX_BLOCKS, MAX_END, PERSISTED, ROOT, Slot};
use cache_size::CacheSize;
use connector::Unremoved;
pub(crate) use ends::PrefixEnds;
pub(crate) use group_blocks::Holding;
pub(crate) use groups::Groups;
pub(crate) use guessed::{Belief, Guesses};
use inferred::Inferred;
use key_index::KeyIndex;
pub(crate) use op_queue::Changes;
use quarantine::Quarantine;
use reports::Reports;
pub(crate) use restore::RestoredBlock;
pub(crate) use reuse::{CERTAIN_CHUNKS, Learned};
use tails::Tails;
use unverified::Unverified;

/// GPU, CPU and shared.
pub(crate) const TIERS: usize = 3;
/// Blocks to reserve memory for in addition to the engine's capacity: roots, and evicted blocks with descendants.
const SPARE_BLOCKS: u64 = 128;
/// Least number of blocks that replace a cache of unknown size.
const MIN_CAPACITY: u64 = 1_024;

/// Settings of a mirror.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MirrorConfig {
    pub(crate) seed: ClusterSeed,
    pub(crate) pool: String,
    /// Tokens in a canonical block of the pool.
    pub(crate) block_size: BlockSize,
    /// In the order of the holders; at most [`TIERS`].
    pub(crate) tiers: Vec<Tier>,
    /// Whether prompts may contain media.
    pub(crate) multimodal: bool,
    /// Most engine blocks to keep; at most [`MAX_BLOCKS`].
    pub(crate) max_blocks: usize,
    /// Blocks that fit into the engine's GPU cache, 0 if unknown.
    pub(crate) capacity: u64,
}

/// Counters and sizes of a mirror.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct MirrorStats {
    pub(crate) refused: RefusalCounts,
    /// Blocks of outer tiers that a clear removed although the engine may still have them.
    pub(crate) cleared_outer: u64,
    /// Unverified blocks that the engine turned out to hold.
    pub(crate) confirmed: u64,
    /// Unverified blocks that the engine turned out to lack.
    pub(crate) refuted: u64,
    /// Unverified blocks that were dropped after a full cache replacement.
    pub(crate) dropped: u64,
    /// Blocks that wait for a parent or for tokens.
    pub(crate) quarantined: usize,
    /// Copies that are unverified.
    pub(crate) unverified: u64,
    /// Blocks that can't be reported because the unreported ancestors don't fit in a batch.
    pub(crate) unanchored: u64,
    /// Times that a report of all blocks replaced a queue of changes that had become too long.
    pub(crate) overflows: u64,
    pub(crate) memory_bytes: usize,
}

/// What one engine rank holds.
#[derive(Debug)]
pub(crate) struct Mirror {
    config: MirrorConfig,
    blocks: Blocks,
    reports: Reports,
    unverified: Unverified,
    quarantine: Quarantine,
    inferred: Inferred,
    key_index: KeyIndex,
    groups: Groups,
    ends: PrefixEnds,
    tails: Tails,
    traits: CacheTraits,
    size: CacheSize,
    learned: Learned,
    unremoved: Unremoved,
    /// Blocks that the engine ever stored on the GPU: shows when the cache was fully replaced.
    gpu_stores: u64,
    /// Blocks were left out since [`Mirror::take_overflow`] because the mirror was full.
    overflow: bool,
    /// The mirror was cleared in this run of the engine, whose outer tiers may have kept their blocks.
    was_cleared: bool,
    stats: MirrorStats,
}

impl Mirror {
    pub(crate) fn new(mut config: MirrorConfig) -> Self {
        config.tiers.truncate(TIERS);
        config.max_blocks = config.max_blocks.min(MAX_BLOCKS);
        Self {
            blocks: Blocks::new(config.block_size, config.tiers.len() > 1, expected_blocks(&config)),
            config,
            reports: Reports::new(),
            unverified: Unverified::default(),
            quarantine: Quarantine::default(),
            inferred: Inferred::default(),
            key_index: KeyIndex::default(),
            groups: Groups::default(),
            ends: PrefixEnds::default(),
            tails: Tails::default(),
            traits: CacheTraits::default(),
            size: CacheSize::default(),
            learned: Learned::default(),
            unremoved: Unremoved::default(),
            gpu_stores: 0,
            overflow: false,
            was_cleared: false,
            stats: MirrorStats::default(),
        }
    }

    pub(crate) fn set_max_blocks(&mut self, blocks: usize) {
        self.config.max_blocks = blocks.min(MAX_BLOCKS);
    }

    pub(crate) fn set_traits(&mut self, traits: CacheTraits) {
        self.traits = traits;
        self.groups.shares_tier = traits.shares_tier;
        self.settle_chunk(self.learned.large_chunk());
        let guesses = Guesses::of(traits.hidden);
        if guesses.is_some() != self.ends.guesses.is_some() {
            self.set_guessed(guesses);
        }
        self.settle_ends();
    }

    /// Records the end of a prompt that a router has sent to the engine.
    pub(crate) fn observe_prompt(&mut self, prompt: PromptEnd) {
        match prompt.hit {
            Some((predicted, cached)) if self.ends.guesses.is_some() => self.check_hit(&prompt, predicted, cached),
            None if self.has_tails() => self.await_tail(prompt),
            Some(_) | None => return,
        }
        self.settle_ends();
        self.reports.limit_queue(&mut self.blocks);
    }

    /// Applies the events of one message.
    pub(crate) fn apply_all(&mut self, events: &[EngineEvent]) {
        if self.groups.primary.is_none() {
            self.groups.begin(events);
        }
        // What the events need first is loaded into the CPU cache at once. Most messages have few blocks.
        for event in events {
            match event {
                EngineEvent::Stored(stored) => {
                    stored.tokens.first().into_iter().for_each(cairn_index::prefetch);
                    stored.parent.iter().for_each(|parent| self.blocks.prefetch(*parent));
                    self.blocks.prefetch_first(&stored.hashes);
                    if stored.medium == Medium::Cpu {
                        self.learn_chunk(stored);
                    }
                }
                EngineEvent::Removed(removed) => self.blocks.prefetch_first(&removed.hashes),
                EngineEvent::Cleared => {}
            }
        }
        events.iter().for_each(|event| self.apply(event));
        self.quarantine.end_run();
        self.end_run();
        self.place_small_blocks(events);
        self.place_new_tails();
        self.drop_loose();
        self.settle_ends();
        self.count_equal_keys();
    }

    fn apply(&mut self, event: &EngineEvent) {
        match event {
            EngineEvent::Stored(stored) => self.store(stored),
            EngineEvent::Removed(removed) => self.remove(removed),
            EngineEvent::Cleared => self.clear(),
        }
        self.reports.limit_queue(&mut self.blocks);
    }

    /// Removes all blocks of all tiers.
    pub(crate) fn clear(&mut self) {
        self.stats.cleared_outer += (1..TIERS).map(|tier| self.blocks.held(tier)).sum::<u64>();
        self.was_cleared = true;
        self.forget_blocks();
        self.reports.start_over(&mut self.blocks);
    }

    /// The engine restarted. The index drops the blocks of the old incarnation automatically.
    pub(crate) fn restart(&mut self) {
        self.forget_blocks();
        self.reports.start(&mut self.blocks, &[], false);
        self.groups = Groups::default();
        self.ends = PrefixEnds::default();
        self.blocks.set_sparse(0);
        self.size = CacheSize::default();
        self.learned = Learned::default();
        self.unremoved = Unremoved::default();
        self.overflow = false;
        self.was_cleared = false;
        self.set_traits(self.traits);
    }

    fn forget_blocks(&mut self) {
        self.blocks.clear();
        self.quarantine.clear();
        self.ends.forget_blocks();
        self.tails = Tails::default();
        self.unverified = Unverified::default();
        self.inferred = Inferred::default();
        self.key_index.clear();
        self.unremoved.clear();
    }

    pub(crate) fn blocks(&self) -> &Blocks {
        &self.blocks
    }

    pub(crate) fn groups(&self) -> &Groups {
        &self.groups
    }

    pub(crate) fn ends(&self) -> &PrefixEnds {
        &self.ends
    }

    pub(crate) fn learned(&self) -> &Learned {
        &self.learned
    }

    /// Whether the engine may recompute blocks that the primary group holds.
    fn may_compute_any(&self) -> bool {
        self.blocks.is_sparse(0) || self.inexact().is_some()
    }

    /// Blocks that the engine ever stored on the GPU.
    pub(crate) fn gpu_stores(&self) -> u64 {
        self.gpu_stores
    }

    /// Blocks on the GPU that aren't reported, because the events of ancestors were lost.
    pub(crate) fn orphans(&self) -> usize {
        self.quarantine.orphans()
    }

    /// Blocks that the engine must store on the GPU to replace the whole cache.
    pub(crate) fn cache_blocks(&self) -> u64 {
        let tokens = self.size.corrected.unwrap_or(self.named_tokens());
        match (self.config.capacity, u64::from(self.block_tokens())) {
            (0, _) => self.blocks.held(0).max(MIN_CAPACITY),
            (_, block) if block > 0 && tokens > 0 => tokens.div_ceil(block),
            (known, _) => known,
        }
    }

    /// The engine's block size in tokens; 0 if unknown. Single blocks of engines without groups prove nothing: some
    /// vary in size.
    fn block_tokens(&self) -> u32 {
        match self.groups.block.is_certain || self.groups.is_certain {
            true => self.groups.block.tokens,
            false => self.traits.block_tokens,
        }
    }

    /// The GPU cache size that the engine reports, in tokens; 0 if unknown.
    fn named_tokens(&self) -> u64 {
        self.config.capacity.saturating_mul(self.traits.block_tokens.into())
    }

    /// Compares the reported size with what the cache holds. Call this method only while all events are known.
    #[inline]
    pub(crate) fn check_size(&mut self) {
        if self.named_tokens() > 0 {
            let (named, block) = (self.named_tokens(), u64::from(self.block_tokens()));
            let expected = match self.traits.counts_blocks {
                true => named.max(self.config.capacity.saturating_mul(block)),
                false => named,
            };
            let held = self.blocks.held(0) * block;
            self.size.observe(named, expected, held, self.groups.is_certain);
        }
    }

    /// The least number of tokens that the engine publishes at once, according to the events so far.
    pub(crate) fn stored_tokens(&self) -> u32 {
        self.ends.rule.alignment(self.block_tokens())
    }

    /// Whether blocks were left out since the last call because the mirror was full.
    pub(crate) fn take_overflow(&mut self) -> bool {
        std::mem::take(&mut self.overflow)
    }

    pub(crate) fn stats(&self) -> MirrorStats {
        MirrorStats {
            quarantined: self.quarantine.len(),
            unverified: self.unverified.len(),
            unanchored: self.reports.unanchored(),
            overflows: self.reports.overflows(),
            memory_bytes: self.blocks.memory_bytes()
                + self.reports.memory_bytes()
                + self.key_index.memory_bytes()
                + self.ends.memory_bytes(),
            ..self.stats.clone()
        }
    }

    fn tier_of(&self, medium: Medium) -> Option<usize> {
        let tier = match medium {
            Medium::Gpu => Tier::Gpu,
            Medium::Cpu => Tier::Cpu,
            Medium::Shared => Tier::Shared,
        };
        self.config.tiers.iter().position(|t| *t == tier)
    }

    fn refuse(&mut self, reason: RefusalReason) {
        self.stats.refused.add(reason);
    }

    /// Sets how many copies of a block a tier holds, and reports the change. Frees the block if unused.
    #[inline]
    fn set_copies(&mut self, slot: Slot, tier: usize, copies: u32) {
        if self.blocks.set_copies(slot, tier, copies) {
            if tier == 0 && !self.inferred.is_empty() {
                self.inferred.changed(&self.blocks, slot, copies > 0);
            }
            self.ends.touch(&self.blocks, slot);
            self.reports.update(&mut self.blocks, slot, tier);
            for below in self.blocks.sharing_canonical_block(slot) {
                self.reports.update(&mut self.blocks, below, tier);
            }
        }
        if copies == 0 {
            if tier == 0 {
                self.unremoved.evicted(slot);
            }
            self.unverified.unmark(&mut self.blocks, slot, tier);
            self.blocks.release(slot);
        }
    }
}

impl ReportedBlocks for Mirror {
    fn is_full_report_due(&self) -> bool {
        self.reports.is_full_report_due()
    }

    fn start_reports(&mut self, holders: &[HolderId], clear: bool) {
        self.reports.start(&mut self.blocks, holders, clear);
    }

    fn repair(&mut self) {
        self.reports.repair(&mut self.blocks);
    }

    fn known(&self) -> &[HolderDigest] {
        &self.reports.known()[..self.config.tiers.len()]
    }

    fn has_changes(&self) -> bool {
        self.reports.has_changes() || !self.ends.is_settled()
    }

    fn backlog(&self) -> u64 {
        self.reports.backlog(&self.blocks)
    }

    fn next_batch(&mut self) -> Changes {
        self.settle_ends();
        self.reports.next_batch(&mut self.blocks)
    }

    fn repeat_chain(&mut self, tail: Slot) {
        self.reports.repeat_chain(&mut self.blocks, tail);
    }
}

/// Blocks that a mirror of a GPU cache will have, 0 if the capacity is unknown or there are outer tiers.
fn expected_blocks(config: &MirrorConfig) -> usize {
    if config.tiers.len() != 1 || config.capacity == 0 {
        return 0;
    }
    let blocks = config.capacity.saturating_add(config.capacity / 128 + SPARE_BLOCKS);
    usize::try_from(blocks).map_or(config.max_blocks, |blocks| blocks.min(config.max_blocks))
}
