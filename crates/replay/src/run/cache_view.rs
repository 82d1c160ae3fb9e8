//! The routers' view of which engine holds which block. This stands in for the agents and the index.

use cairn_blocks::{BlockKey, Depth};
use cairn_index::{HolderId, Residency, Stored};

use crate::run::shared_store::StoreChange;
use cairn_fleet::engine_model::hash::{self, LookupMap};
use cairn_fleet::engine_model::{CacheEvent, EngineHash, Medium};

/// The blocks of one engine in one medium, as its agent tracks them.
#[derive(Default)]
struct Mirror {
    /// (depth, number of copies) of each block.
    blocks: LookupMap<EngineHash, (u32, u32)>,
}

/// The cache view that all routers share.
pub(super) struct CacheView {
    view: Residency,
    mirrors: Vec<Mirror>,
    /// Parent of all first blocks. It is the same for every engine, because the engines of a replay use the same block
    /// hashes.
    root: EngineHash,
    depths: Vec<u32>,
}

impl CacheView {
    pub(super) fn new() -> Self {
        Self {
            view: Residency::new(),
            mirrors: Vec::new(),
            root: hash::root(1),
            depths: Vec::new(),
        }
    }

    /// Adds the shared store as a holder.
    pub(super) fn add_shared(&mut self) {
        self.view.add_holder(SHARED);
    }

    /// Number of leading blocks that the shared store has, as of the last [`CacheView::match_prefix`].
    pub(super) fn shared_depth(&self) -> u32 {
        self.depths.get(SHARED.0 as usize).copied().unwrap_or(0)
    }

    /// Applies changes of the shared store.
    pub(super) fn apply_shared(&mut self, changes: &[StoreChange]) {
        self.apply_store(SHARED, changes);
    }

    /// Applies changes of a tier that several engines share. It takes the place of the first one's host memory.
    pub(super) fn apply_host_tier(&mut self, first_engine: usize, changes: &[StoreChange]) {
        self.apply_store(holder(first_engine, Medium::Cpu), changes);
    }

    fn apply_store(&mut self, store: HolderId, changes: &[StoreChange]) {
        for change in changes {
            match change {
                StoreChange::Stored { parent, depth, hashes } => {
                    let anchor = BlockKey(parent.unwrap_or(self.root).0);
                    let keys: Vec<BlockKey> = hashes.iter().map(|hash| BlockKey(hash.0)).collect();
                    self.view.store(store, anchor, Depth(*depth), 0, &keys);
                }
                StoreChange::Removed { hash, depth } => {
                    self.view.remove(store, BlockKey(hash.0), Depth(*depth), 1);
                }
            }
        }
    }

    /// Adds an engine as two holders: its GPU cache and its host memory.
    pub(super) fn add_engine(&mut self, engine: usize) {
        self.view.add_holder(holder(engine, Medium::Gpu));
        self.view.add_holder(holder(engine, Medium::Cpu));
        let mirrors = self.mirrors.len().max(2 * (engine + 1));
        self.mirrors.resize_with(mirrors, Mirror::default);
    }

    pub(super) fn engines(&self) -> usize {
        self.mirrors.len() / 2
    }

    /// Removes all blocks of an engine.
    pub(super) fn clear(&mut self, engine: usize) {
        for medium in [Medium::Gpu, Medium::Cpu] {
            self.view.clear(holder(engine, medium));
            self.mirrors[slot(engine, medium)].blocks = LookupMap::default();
        }
    }

    /// Finds the number of leading blocks of a prompt that each holder has; read the result with [`CacheView::depth`].
    pub(super) fn match_prefix(&mut self, keys: &[BlockKey]) {
        self.view.match_prefix(keys, &mut self.depths);
    }

    /// Number of leading blocks that an engine has in one medium, as of the last [`CacheView::match_prefix`].
    pub(super) fn depth(&self, engine: usize, medium: Medium) -> u32 {
        self.depths.get(holder(engine, medium).0 as usize).copied().unwrap_or(0)
    }

    pub(super) fn stored(&mut self, engine: usize, medium: Medium, parent: Option<EngineHash>, hashes: &[EngineHash]) {
        let place = holder(engine, medium);
        let depth = match parent {
            None => 0,
            Some(parent) => {
                let known = |medium| {
                    self.mirrors[slot(engine, medium)]
                        .blocks
                        .get(&parent)
                        .map(|block| block.0)
                };
                match known(medium).or_else(|| known(Medium::Gpu)) {
                    Some(depth) => depth,
                    None => return,
                }
            }
        };
        let mirror = &mut self.mirrors[slot(engine, medium)];
        let mut fresh = Vec::with_capacity(hashes.len());
        for (at, hash) in hashes.iter().enumerate() {
            let entry = mirror.blocks.entry(*hash).or_insert((depth + at as u32 + 1, 0));
            entry.1 += 1;
            if entry.1 == 1 {
                fresh.push(BlockKey(hash.0));
            }
        }
        if fresh.len() < hashes.len() && !fresh.is_empty() {
            // Some blocks are copies of known ones: store the whole range, which the view accepts.
            fresh = hashes.iter().map(|hash| BlockKey(hash.0)).collect();
        }
        if fresh.is_empty() {
            return;
        }
        let anchor = BlockKey(parent.unwrap_or(self.root).0);
        let sources = [holder(engine, Medium::Gpu)];
        let stored = self.view.store_beside(place, &sources, anchor, Depth(depth), 0, &fresh);
        debug_assert!(
            !matches!(stored, Stored::UnknownHolder),
            "holders are added with their engines"
        );
    }

    pub(super) fn removed(&mut self, engine: usize, medium: Medium, hashes: &[EngineHash]) {
        let place = holder(engine, medium);
        for hash in hashes {
            let mirror = &mut self.mirrors[slot(engine, medium)];
            let Some(entry) = mirror.blocks.get_mut(hash) else {
                continue;
            };
            entry.1 -= 1;
            let (depth, copies) = *entry;
            if copies == 0 {
                mirror.blocks.remove(hash);
                self.view.remove(place, BlockKey(hash.0), Depth(depth), 1);
            }
        }
    }

    /// Applies an engine's events; returns `true` if the engine cleared its cache.
    pub(super) fn apply_events(&mut self, engine: usize, events: &[CacheEvent]) -> bool {
        let mut cleared = false;
        for event in events {
            match event {
                CacheEvent::Stored {
                    hashes, parent, medium, ..
                } => self.stored(engine, *medium, *parent, hashes),
                CacheEvent::Removed { hashes, medium } => self.removed(engine, *medium, hashes),
                CacheEvent::Cleared => {
                    self.clear(engine);
                    cleared = true;
                }
            }
        }
        cleared
    }
}

/// Holder id of the shared store.
const SHARED: HolderId = HolderId(0);

/// Holder id of an engine's medium.
fn holder(engine: usize, medium: Medium) -> HolderId {
    HolderId(slot(engine, medium) as u32 + 1)
}

/// Index of an engine's medium in `mirrors`.
fn slot(engine: usize, medium: Medium) -> usize {
    match medium {
        Medium::Gpu | Medium::GpuWindow => 2 * engine,
        Medium::Cpu => 2 * engine + 1,
    }
}
