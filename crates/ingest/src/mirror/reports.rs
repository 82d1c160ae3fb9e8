//! Brings the index up to date with the blocks that the engine holds.

mod ancestors;

use cairn_blocks::BlockKey;
use cairn_index::{HolderDigest, HolderId};

use super::TIERS;
use super::blocks::{Blocks, REPORTED, ROOT, Slot};
use super::known_keys::KnownKeys;
use super::op_queue::{Changes, MAX_KEYS, OpQueue, Removal, Span};

/// The queue of ops may have this many keys more than a report of all blocks.
const MAX_EXCESS_KEYS: usize = 2 * MAX_KEYS;

/// Progress of a report of all blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FullReport {
    /// The full report starts with the next batch. Until then nothing is queued.
    Due {
        /// The index may have older blocks of this source, so the holders must be cleared first.
        clear: bool,
    },
    /// Blocks from this slot on weren't compared with the index yet.
    At(Slot),
    Complete,
}

/// Reports changes to the index, block by block.
///
/// [`Reports::update`] compares one block with the reported state, and queues an op on a difference. Events call the
/// method for each changed block, and a full report for every block. There is no other way to report a block.
#[derive(Debug)]
pub(super) struct Reports {
    /// By tier.
    holders: Vec<HolderId>,
    full_report: FullReport,
    queue: OpQueue,
    known: KnownKeys,
    /// Blocks that were left out because the unreported ancestors don't fit in a batch.
    unanchored: u64,
    /// Times that the queue became too long and was replaced by a full report.
    overflows: u64,
}

impl Reports {
    /// Nothing was reported, and the index has nothing.
    pub(super) fn new() -> Self {
        Self {
            holders: Vec::new(),
            full_report: FullReport::Due { clear: false },
            queue: OpQueue::default(),
            known: KnownKeys::default(),
            unanchored: 0,
            overflows: 0,
        }
    }

    /// Continues from a checkpoint, in which the blocks that the index knows are marked as [`REPORTED`].
    pub(super) fn resume(&mut self, blocks: &mut Blocks, holders: &[HolderId]) {
        self.holders = holders.iter().copied().take(TIERS).collect();
        self.full_report = FullReport::Complete;
        let tiers = 0..self.holders.len();
        for slot in blocks.slots() {
            for tier in tiers.clone() {
                if blocks.get(slot).has(REPORTED << tier) {
                    self.known.add(blocks, slot, tier);
                }
            }
        }
        // Older versions also wrote checkpoints with unreported changes.
        for slot in blocks.slots() {
            tiers.clone().for_each(|tier| self.update(blocks, slot, tier));
        }
    }

    /// Reports all blocks to a new registration with these holders. `clear` says whether the index may have older blocks.
    pub(super) fn start(&mut self, blocks: &mut Blocks, holders: &[HolderId], clear: bool) {
        self.holders = holders.iter().copied().take(TIERS).collect();
        self.report_all(blocks, clear);
    }

    /// Drops the queue and reports all blocks again.
    pub(super) fn start_over(&mut self, blocks: &mut Blocks) {
        let has_nothing = self.full_report == FullReport::Due { clear: false };
        self.report_all(blocks, !has_nothing);
    }

    /// Reports all blocks again, because the index has other keys than expected. From now on each key is counted.
    pub(super) fn repair(&mut self, blocks: &mut Blocks) {
        self.known = KnownKeys::new(true);
        self.start_over(blocks);
    }

    /// Whether several blocks may have the same key.
    pub(super) fn counts_all(&self) -> bool {
        self.known.counts_all()
    }

    fn report_all(&mut self, blocks: &mut Blocks, clear: bool) {
        for slot in blocks.slots() {
            (0..TIERS).for_each(|tier| blocks.set(slot, REPORTED << tier, false));
        }
        self.full_report = FullReport::Due { clear };
        self.queue = OpQueue::default();
        self.known = KnownKeys::new(self.known.counts_all());
    }

    /// Starts over once the queue is longer than a report of all blocks. So an index that is unavailable for long costs
    /// no more memory than the blocks that are held.
    pub(super) fn limit_queue(&mut self, blocks: &mut Blocks) {
        if self.queue.len() as u64 > self.known.len() + MAX_EXCESS_KEYS as u64 {
            self.overflows += 1;
            self.start_over(blocks);
        }
    }

    /// Whether all blocks must be reported again.
    pub(super) fn is_full_report_due(&self) -> bool {
        matches!(self.full_report, FullReport::Due { .. })
    }

    /// Whether the index may lack a change that isn't in a batch yet.
    pub(super) fn has_changes(&self) -> bool {
        !self.queue.is_empty() || self.full_report != FullReport::Complete
    }

    /// Upper bound of the changes that aren't in a batch yet.
    pub(super) fn backlog(&self, blocks: &Blocks) -> u64 {
        let held: u64 = (0..TIERS).map(|tier| blocks.held(tier)).sum();
        let unreported = match self.full_report {
            FullReport::Due { clear } => held.max(u64::from(clear)),
            FullReport::At(_) => held,
            FullReport::Complete => 0,
        };
        self.queue.len() as u64 + unreported
    }

    /// What the index holds, by tier, after applying all batches and the queue.
    pub(super) fn known(&self) -> &[HolderDigest; TIERS] {
        self.known.digests()
    }

    pub(super) fn unanchored(&self) -> u64 {
        self.unanchored
    }

    pub(super) fn overflows(&self) -> u64 {
        self.overflows
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.queue.memory_bytes() + self.known.memory_bytes()
    }

    /// The ops of the next batch.
    pub(super) fn next_batch(&mut self, blocks: &mut Blocks) -> Changes {
        if let FullReport::Due { clear } = self.full_report {
            if clear {
                self.holders.iter().for_each(|holder| self.queue.clear_holder(*holder));
            }
            self.full_report = FullReport::At(0);
        }
        while let FullReport::At(slot) = self.full_report
            && !self.queue.fills_batch()
        {
            if slot < blocks.slot_bound() {
                (0..self.holders.len()).for_each(|tier| self.update(blocks, slot, tier));
                self.full_report = FullReport::At(slot + 1);
            } else {
                self.full_report = FullReport::Complete;
            }
        }
        self.queue.take_batch()
    }

    /// Queues an op if the index doesn't know yet that a tier holds a block, or no longer does.
    #[inline(always)]
    pub(super) fn update(&mut self, blocks: &mut Blocks, slot: Slot, tier: usize) {
        if tier >= self.holders.len() || self.is_full_report_due() {
            return;
        }
        let Some(node) = blocks.live(slot) else { return };
        match (blocks.is_complete(slot, tier), node.has(REPORTED << tier)) {
            (true, false) => self.store(blocks, slot, tier),
            (false, true) => self.remove(blocks, slot, tier),
            (true, true) | (false, false) => {}
        }
    }

    /// Reports a block, with the ancestors that the index doesn't know.
    #[inline(never)]
    fn store(&mut self, blocks: &mut Blocks, slot: Slot, tier: usize) {
        // From `slot` upwards: first blocks that the tier holds, then ancestors that only identify the path. Counted in
        // keys.
        let is_sparse = blocks.is_sparse(tier);
        let mut held = if is_sparse { 1 } else { blocks.key_count(slot) };
        let mut named = blocks.key_count(slot) - held;
        let mut at = blocks.get(slot).parent();
        let mut lowest_named = None;
        while !blocks.get(at).has(ROOT) {
            let node = *blocks.get(at);
            if named == 0 && node.is_only_held(tier) && !blocks.get(node.parent()).has_details() {
                // Nearly all blocks are new and plain.
                held += 1;
                at = node.parent();
                continue;
            }
            let keys = blocks.key_count(at);
            if keys > 0 {
                if named == 0
                    && (keys == 1 || !is_sparse)
                    && !node.has(REPORTED << tier)
                    && blocks.is_complete(at, tier)
                {
                    held += keys;
                } else if node.has_anywhere(REPORTED) {
                    break;
                } else {
                    named += keys;
                    lowest_named.get_or_insert(at);
                }
            }
            at = node.parent();
        }
        let mut steps = Vec::new();
        if named >= MAX_KEYS {
            // Other tiers can't use a block without that many ancestors.
            if let Some(lowest) = lowest_named.filter(|_| tier == 0 || is_sparse) {
                steps = self.name_ancestors(blocks, at, lowest, tier);
            }
            let Some((last, _)) = steps.last() else {
                self.unanchored += 1;
                return;
            };
            named = (blocks.depth(slot) - blocks.depth(*last)) as usize - held;
            at = *last;
        }
        let mut keys = vec![BlockKey(0); named + held];
        let (mut next, mut end) = (slot, keys.len());
        while end > 0 {
            let node = *blocks.get(next);
            let start = end - blocks.key_count(next);
            match blocks.details(next) {
                Some(details) => keys[start..end].copy_from_slice(&details.keys),
                None => keys[start] = node.key(),
            }
            if end > named && start < end {
                self.known.add(blocks, next, tier);
            }
            (next, end) = (node.parent(), start);
        }
        let span = Span {
            holder: self.holders[tier],
            above: blocks.get(at).key(),
            depth: blocks.depth(slot),
        };
        self.queue.store(span, named, keys, slot);
        for (step, removal) in steps {
            self.queue.remove(removal, || blocks.depth(step));
        }
    }

    /// Reports that a tier no longer holds a block, except for keys that other blocks have as well.
    #[inline(always)]
    fn remove(&mut self, blocks: &mut Blocks, slot: Slot, tier: usize) {
        let (count, above) = self.known.remove(blocks, slot, tier);
        if count == 0 {
            return;
        }
        let node = blocks.get(slot);
        let removal = Removal {
            holder: self.holders[tier],
            above,
            key: node.key(),
            count,
            parent: node.parent(),
        };
        self.queue.remove(removal, || blocks.depth(slot));
    }

    /// Reports a chain down to `tail` again, because the index lacks a part of the chain.
    pub(super) fn repeat_chain(&mut self, blocks: &mut Blocks, tail: Slot) {
        let mut chain = Vec::new();
        let mut next = tail;
        while let Some(node) = blocks.live(next).filter(|n| !n.has(ROOT)) {
            chain.push(next);
            next = node.parent();
        }
        let tiers = self.holders.len();
        for slot in &chain {
            for tier in 0..tiers {
                if blocks.get(*slot).has(REPORTED << tier) {
                    self.known.remove(blocks, *slot, tier);
                }
            }
        }
        for slot in chain {
            (0..tiers).for_each(|tier| self.update(blocks, slot, tier));
        }
        self.queue.seal();
    }
}
