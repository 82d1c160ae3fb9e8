//! Blocks whose place in the tree isn't known yet: the parent is unknown, or the event had no tokens.

use std::collections::VecDeque;

use cairn_blocks::Token;

use super::TIERS;
use crate::seeded_hash::SeededMap;
use crate::{EngineHash, RefusalCounts, RefusalReason};

/// Most blocks in the quarantine: about 16 MB, including tokens. Blocks below a prefix that many prompts share must
/// wait until a router reports the end of a request, which can take several seconds.
const MAX_BLOCKS: usize = 64 << 10;
/// Most tokens in the quarantine: 8 MiB.
const MAX_TOKENS: usize = 2 << 20;
/// Most blocks that are compared with a prompt. Each takes about 0.1 µs.
const MAX_HEADS: usize = 4 << 10;

/// What determines the place and the key of a block.
#[derive(Clone, Debug)]
pub(super) struct Origin {
    pub(super) parent: EngineHash,
    pub(super) tokens: Box<[Token]>,
    /// Multimodal identities.
    pub(super) identities: Vec<Box<str>>,
}

impl Origin {
    pub(super) fn new(parent: EngineHash, tokens: &[Token], identities: &[&str]) -> Self {
        Self {
            parent,
            tokens: tokens.into(),
            identities: identities.iter().map(|i| Box::from(*i)).collect(),
        }
    }
}

/// One block in the quarantine.
#[derive(Clone, Debug)]
pub(super) struct Waiting {
    /// `None` if only the hash is known.
    pub(super) origin: Option<Origin>,
    /// By tier.
    pub(super) copies: [u32; TIERS],
    /// Distinguishes this block from an earlier block with the same hash in the queue.
    ticket: u64,
}

impl Waiting {
    fn is_orphan(&self) -> bool {
        self.copies[0] > 0 && self.origin.is_some()
    }
}

/// Bounded: drops the oldest blocks first.
#[derive(Debug, Default)]
pub(super) struct Quarantine {
    blocks: SeededMap<EngineHash, Waiting>,
    /// Blocks by parent.
    children: SeededMap<EngineHash, Vec<EngineHash>>,
    /// Oldest first. May contain blocks that have left.
    queue: VecDeque<(EngineHash, u64)>,
    tokens: usize,
    next_ticket: u64,
    /// Blocks on the GPU whose parent is unknown, or is itself such a block.
    orphans: usize,
    /// The first of each run of blocks that the engine computed together, oldest first. May contain blocks that have left.
    heads: VecDeque<(EngineHash, u64)>,
    /// The last block of the latest run, which the next event may continue.
    run: Option<EngineHash>,
}

impl Quarantine {
    pub(super) fn is_empty(&self) -> bool {
        self.blocks.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.blocks.len()
    }

    /// Blocks on the GPU whose parent is unknown, or is itself such a block.
    pub(super) fn orphans(&self) -> usize {
        self.orphans
    }

    pub(super) fn contains(&self, hash: EngineHash) -> bool {
        self.blocks.contains_key(&hash)
    }

    /// What determines the place of a block.
    pub(super) fn origin(&self, hash: EngineHash) -> Option<&Origin> {
        self.blocks.get(&hash)?.origin.as_ref()
    }

    /// The first blocks of what the engine computed for one prompt at a time, newest first.
    pub(super) fn heads(&self) -> impl Iterator<Item = EngineHash> + '_ {
        let is_current = move |(hash, ticket): &&(EngineHash, u64)| {
            self.blocks.get(hash).is_some_and(|waiting| waiting.ticket == *ticket)
        };
        self.heads.iter().rev().filter(is_current).map(|(hash, _)| *hash)
    }

    /// The blocks of an event were added, whose parent is `parent`.
    pub(super) fn added_run(&mut self, parent: EngineHash, hashes: &[EngineHash]) {
        if self.run != Some(parent)
            && let Some(first) = hashes.first()
            && let Some(waiting) = self.blocks.get(first)
        {
            self.heads.push_back((*first, waiting.ticket));
            if self.heads.len() > MAX_HEADS {
                self.heads.pop_front();
            }
        }
        self.run = hashes.last().copied();
    }

    /// No later event continues the latest run.
    pub(super) fn end_run(&mut self) {
        self.run = None;
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Adds copies of a block. Call [`Quarantine::shrink`] next.
    pub(super) fn add(&mut self, hash: EngineHash, tier: usize, copies: u32, origin: Option<Origin>) {
        let mut all = [0; TIERS];
        if let Some(waiting) = self.blocks.get_mut(&hash) {
            let was_orphan = waiting.is_orphan();
            waiting.copies[tier] = waiting.copies[tier].saturating_add(copies);
            self.orphans += usize::from(waiting.is_orphan() && !was_orphan);
            if waiting.origin.is_some() || origin.is_none() {
                return;
            }
            // Only the block's hash was known before.
            all = waiting.copies;
            self.take(hash);
        } else {
            all[tier] = copies;
        }
        let ticket = self.next_ticket;
        self.next_ticket += 1;
        self.queue.push_back((hash, ticket));
        if let Some(origin) = &origin {
            self.tokens += origin.tokens.len();
            self.children.entry(origin.parent).or_default().push(hash);
        }
        let copies = all;
        let waiting = Waiting { origin, copies, ticket };
        self.orphans += usize::from(waiting.is_orphan());
        self.blocks.insert(hash, waiting);
    }

    /// Drops the oldest blocks above the limits, and counts them.
    pub(super) fn shrink(&mut self, refused: &mut RefusalCounts) {
        while self.blocks.len() > MAX_BLOCKS || self.tokens > MAX_TOKENS {
            let Some((hash, ticket)) = self.queue.pop_front() else {
                break;
            };
            if self.blocks.get(&hash).is_some_and(|w| w.ticket == ticket) {
                refused.add(match self.take(hash).and_then(|dropped| dropped.origin) {
                    Some(_) => RefusalReason::QuarantineFull,
                    None => RefusalReason::Unresolved,
                });
            }
        }
        if self.queue.len() > 2 * self.blocks.len() + 64 {
            let blocks = &self.blocks;
            self.queue
                .retain(|(hash, ticket)| blocks.get(hash).is_some_and(|w| w.ticket == *ticket));
        }
    }

    /// Removes one copy, or all but the `left` that the engine counts. Returns whether there was one.
    pub(super) fn remove(&mut self, hash: EngineHash, tier: usize, left: Option<u32>) -> bool {
        let Some(waiting) = self.blocks.get_mut(&hash).filter(|w| w.copies[tier] > 0) else {
            return false;
        };
        let was_orphan = waiting.is_orphan();
        waiting.copies[tier] = left.unwrap_or(waiting.copies[tier] - 1);
        self.orphans -= usize::from(was_orphan && !waiting.is_orphan());
        if waiting.copies == [0; TIERS] {
            self.take(hash);
        }
        true
    }

    /// Takes a block out.
    pub(super) fn take(&mut self, hash: EngineHash) -> Option<Waiting> {
        let waiting = self.blocks.remove(&hash)?;
        self.orphans -= usize::from(waiting.is_orphan());
        if let Some(origin) = &waiting.origin {
            self.tokens -= origin.tokens.len();
            if let Some(siblings) = self.children.get_mut(&origin.parent) {
                siblings.retain(|s| *s != hash);
                if siblings.is_empty() {
                    self.children.remove(&origin.parent);
                }
            }
        }
        Some(waiting)
    }

    /// Takes out a block and all ancestors.
    pub(super) fn take_chain(&mut self, last: Option<EngineHash>) {
        let mut next = last;
        while let Some(waiting) = next.and_then(|hash| self.take(hash)) {
            next = waiting.origin.map(|origin| origin.parent);
        }
    }

    /// The most recently added child of `parent`.
    pub(super) fn newest_child(&self, parent: EngineHash) -> Option<EngineHash> {
        self.children.get(&parent)?.last().copied()
    }

    /// Blocks that wait for this parent, of which each must be taken out next.
    pub(super) fn take_children(&mut self, parent: EngineHash) -> Vec<EngineHash> {
        self.children.remove(&parent).unwrap_or_default()
    }
}
