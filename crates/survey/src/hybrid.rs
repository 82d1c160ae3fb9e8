//! Which recomputed blocks of a model with window or state layers could have been a hit.
//!
//! A hit ends only where an earlier prompt ended or branched off. So blocks count as avoidable once the prompt reaches
//! such a place.

use std::collections::{HashMap, HashSet};

use cairn_ingest::{EarliestEnd, EngineEvent, EngineHash, GroupBlock, HitRule, Medium, Place, SpecKind, Stored};

use crate::pool::Period;
use crate::reuse::Found;

/// The cache groups of one worker.
#[derive(Default)]
pub(crate) struct Groups {
    /// The first group with full attention. Other groups repeat the same tokens.
    pub(crate) primary: Option<u32>,
    block: GroupBlock,
    rule: HitRule,
    /// The block size in the worker's metrics.
    named_block: u32,
    pub(crate) hides_states: bool,
}

fn gpu_stores(events: &[EngineEvent]) -> impl Iterator<Item = &Stored> {
    events.iter().filter_map(|event| match event {
        EngineEvent::Stored(stored) if stored.medium == Medium::Gpu => Some(stored),
        EngineEvent::Stored(_) | EngineEvent::Removed(_) | EngineEvent::Cleared => None,
    })
}

impl Groups {
    pub(crate) fn new(named_block: u32, hides_states: bool) -> Self {
        Self {
            named_block,
            hides_states,
            ..Self::default()
        }
    }

    /// Whether a store on the GPU has whole blocks of the primary group.
    pub(crate) fn counts(&mut self, stored: &Stored) -> bool {
        self.is_primary(stored) && !self.block.observe(stored, self.named_block)
    }

    fn is_primary(&mut self, stored: &Stored) -> bool {
        let is_full = matches!(stored.spec_kind, SpecKind::Full | SpecKind::Unsaid);
        self.primary = self.primary.or(stored.group.filter(|_| is_full));
        is_full && stored.group == self.primary
    }

    /// The blocks at which a hit can end because of this message. `None` if a hit can end at any block.
    pub(crate) fn ends_in(&mut self, events: &[EngineEvent]) -> Option<HashSet<EngineHash>> {
        if self.hides_states {
            // Each request publishes one run of pages, from the branching point to the request's end.
            let firsts: HashSet<_> = gpu_stores(events).filter_map(|stored| stored.parent).collect();
            let lasts = gpu_stores(events).filter_map(|stored| stored.hashes.last().copied());
            return Some(&firsts ^ &lasts.collect::<HashSet<_>>());
        }
        let mut holders: HashMap<EngineHash, u64> = HashMap::new();
        for stored in gpu_stores(events) {
            if !self.is_primary(stored) && self.rule.learn(stored, self.named_block).is_some() {
                let bit = stored.group.map_or(0, |group| 1u64 << group);
                stored
                    .hashes
                    .iter()
                    .for_each(|hash| *holders.entry(*hash).or_default() |= bit);
            }
        }
        if self.rule.is_empty() {
            return None;
        }
        let mut ends = HashSet::new();
        for stored in gpu_stores(events).filter(|stored| stored.group == self.primary) {
            // An event begins at a block boundary of all groups, where the request had all needed blocks.
            let (mut earliest, block) = (EarliestEnd::ANY, stored.block_size);
            for (hash, blocks) in stored.hashes.iter().zip(1..) {
                let place = Place {
                    end: block.saturating_mul(blocks),
                    block,
                    is_tail: false,
                    chunk_blocks: 1,
                };
                earliest = self
                    .rule
                    .step(earliest, place, |_, _| holders.get(hash).copied().unwrap_or(0));
                ends.extend((earliest == EarliestEnd::ANY).then_some(*hash));
            }
        }
        Some(ends)
    }
}

/// The blocks of one prompt since the last place at which a hit could have ended.
#[derive(Clone, Copy, Default)]
pub(crate) struct Stretch {
    avoidable: Period,
    /// Key of the last block that was cached before.
    last_known: Option<u64>,
}

/// The places at which a hit could have ended, with perfect routing and a large cache.
#[derive(Default)]
pub(crate) struct HitEnds {
    /// The keys of these places, in two generations: recent and older.
    keys: [HashSet<u64>; 2],
    /// Stretches that a later event may continue, by worker and last hash.
    open: HashMap<(u32, EngineHash), Stretch>,
}

/// Most open stretches: far more than a pool computes prompts at once.
const OPEN_MAX: usize = 16 << 10;

impl HitEnds {
    pub(crate) fn add(&mut self, key: u64) {
        self.keys[0].insert(key);
    }

    /// The stretch that an event continues.
    pub(crate) fn resume(&mut self, worker: u32, stored: &Stored) -> Stretch {
        let open = stored.parent.and_then(|parent| self.open.remove(&(worker, parent)));
        open.unwrap_or_default()
    }

    /// Goes on with a block, and returns what has turned out to be avoidable. `is_end` says that a hit can end there from now on.
    pub(crate) fn next(
        &mut self,
        stretch: &mut Stretch,
        key: u64,
        found: Found,
        avoidable: Period,
        is_end: bool,
    ) -> Period {
        stretch.avoidable = Period::sum(&[stretch.avoidable, avoidable]);
        match found {
            // The prompt has branched off.
            Found::New => self.keys[0].extend(std::mem::take(stretch).last_known),
            Found::Elsewhere | Found::Evicted(_) => stretch.last_known = Some(key),
            Found::Nowhere => {}
        }
        let was_end = self.keys.iter().any(|keys| keys.contains(&key));
        self.keys[0].extend((was_end || is_end).then_some(key));
        if was_end {
            std::mem::take(stretch).avoidable
        } else {
            Period::default()
        }
    }

    /// Keeps the stretch with which an event ends.
    pub(crate) fn suspend(&mut self, worker: u32, stored: &Stored, stretch: Stretch) {
        if self.open.len() == OPEN_MAX {
            self.open.clear();
        }
        if let Some(last) = stored.hashes.last().filter(|_| stretch.last_known.is_some()) {
            self.open.insert((worker, *last), stretch);
        }
    }

    pub(crate) fn entries(&self) -> usize {
        self.keys[0].len() + self.keys[1].len()
    }

    /// Forgets the older places.
    pub(crate) fn shrink(&mut self) {
        self.keys[1] = std::mem::take(&mut self.keys[0]);
    }
}
