//! The routers' view of which engine holds which block. The view stands in for the agents and the index.

use cairn_blocks::{BlockKey, Depth};
use cairn_index::{HolderId, Residency, Stored};
use cairn_routing::Reuse;

use crate::engine_model::hash::{self, LookupMap};
use crate::engine_model::{CacheEvent, EngineHash, Medium};
use crate::store::StoreChange;

/// The blocks of one engine, as tracked by an agent.
#[derive(Default)]
pub(crate) struct Mirror {
    /// (depth, number of copies) of each block, on the GPU and in host memory.
    blocks: [LookupMap<EngineHash, (u32, u32)>; 2],
}

impl Mirror {
    /// The cached leading tokens of a prompt.
    pub(crate) fn reuse(&self, keys: &[BlockKey], block_tokens: u32) -> Reuse {
        let leading = |medium, keys: &[BlockKey]| {
            let blocks = &self.blocks[slot(medium)];
            keys.iter()
                .take_while(|key| blocks.contains_key(&EngineHash(key.0)))
                .count()
        };
        let gpu = leading(Medium::Gpu, keys);
        Reuse {
            gpu: gpu as u32 * block_tokens,
            cpu: leading(Medium::Cpu, &keys[gpu..]) as u32 * block_tokens,
            ..Reuse::default()
        }
    }
}

/// The cache view that all routers share.
pub(crate) struct CacheView {
    view: Residency,
    /// Parent of all first blocks. The root is the same for every engine, because requests bring block hashes.
    root: EngineHash,
    depths: Vec<u32>,
}

impl CacheView {
    pub(crate) fn new(has_shared_store: bool) -> Self {
        let mut view = Residency::new();
        if has_shared_store {
            view.add_holder(SHARED);
        }
        Self {
            view,
            root: hash::root(1),
            depths: Vec::new(),
        }
    }

    /// Number of leading blocks that the shared store has, as of the last [`CacheView::match_prefix`].
    pub(crate) fn shared_depth(&self) -> u32 {
        self.depths.get(SHARED.0 as usize).copied().unwrap_or(0)
    }

    /// Applies changes of the shared store.
    pub(crate) fn apply_shared(&mut self, changes: &[StoreChange]) {
        self.apply_store(SHARED, changes);
    }

    /// Applies changes of a tier that several engines share.
    pub(crate) fn apply_host_tier(&mut self, first_engine: usize, changes: &[StoreChange]) {
        self.apply_store(host_holder(first_engine), changes);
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

    /// Adds an engine as holders: the GPU cache, the host memory, and a tier that the engine may share with the next ones.
    pub(crate) fn add_engine(&mut self, engine: usize, has_host_tier: bool) {
        if has_host_tier {
            self.view.add_holder(host_holder(engine));
        }
        self.view.add_holder(holder(engine, Medium::Gpu));
        self.view.add_holder(holder(engine, Medium::Cpu));
    }

    /// Removes all blocks of an engine.
    pub(crate) fn clear(&mut self, engine: usize, mirror: &mut Mirror) {
        for medium in [Medium::Gpu, Medium::Cpu] {
            self.view.clear(holder(engine, medium));
        }
        *mirror = Mirror::default();
    }

    /// Finds the number of leading blocks of a prompt that each holder has; read the result with [`CacheView::depth`].
    pub(crate) fn match_prefix(&mut self, keys: &[BlockKey]) {
        self.view.match_prefix(keys, &mut self.depths);
    }

    /// Number of leading blocks that an engine has in one medium, as of the last [`CacheView::match_prefix`].
    pub(crate) fn depth(&self, engine: usize, medium: Medium) -> u32 {
        self.depths.get(holder(engine, medium).0 as usize).copied().unwrap_or(0)
    }

    /// Like [`CacheView::depth`], for the tier of the host with this first engine.
    pub(crate) fn host_depth(&self, first_engine: usize) -> u32 {
        self.depths
            .get(host_holder(first_engine).0 as usize)
            .copied()
            .unwrap_or(0)
    }

    fn stored(
        &mut self,
        (engine, mirror): (usize, &mut Mirror),
        medium: Medium,
        parent: Option<EngineHash>,
        hashes: &[EngineHash],
    ) {
        let place = holder(engine, medium);
        let depth = match parent {
            None => 0,
            Some(parent) => {
                let known = |medium| mirror.blocks[slot(medium)].get(&parent).map(|block| block.0);
                match known(medium).or_else(|| known(Medium::Gpu)) {
                    Some(depth) => depth,
                    None => return,
                }
            }
        };
        let blocks = &mut mirror.blocks[slot(medium)];
        let mut fresh = Vec::with_capacity(hashes.len());
        for (at, hash) in hashes.iter().enumerate() {
            let entry = blocks.entry(*hash).or_insert((depth + at as u32 + 1, 0));
            entry.1 += 1;
            if entry.1 == 1 {
                fresh.push(BlockKey(hash.0));
            }
        }
        if fresh.len() < hashes.len() && !fresh.is_empty() {
            // Some blocks are copies of known blocks: store the whole range, which the view accepts.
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

    fn removed(&mut self, (engine, mirror): (usize, &mut Mirror), medium: Medium, hashes: &[EngineHash]) {
        let place = holder(engine, medium);
        for hash in hashes {
            let blocks = &mut mirror.blocks[slot(medium)];
            let Some(entry) = blocks.get_mut(hash) else {
                continue;
            };
            entry.1 -= 1;
            let (depth, copies) = *entry;
            if copies == 0 {
                blocks.remove(hash);
                self.view.remove(place, BlockKey(hash.0), Depth(depth), 1);
            }
        }
    }

    /// Applies an engine's events; returns `true` if the engine cleared its cache.
    pub(crate) fn apply_events(&mut self, engine: usize, mirror: &mut Mirror, events: &[CacheEvent]) -> bool {
        let mut cleared = false;
        for event in events {
            match event {
                CacheEvent::Stored {
                    hashes, parent, medium, ..
                } => self.stored((engine, mirror), *medium, *parent, hashes),
                CacheEvent::Removed { hashes, medium } => self.removed((engine, mirror), *medium, hashes),
                CacheEvent::Cleared => {
                    self.clear(engine, mirror);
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
    HolderId((3 * engine + slot(medium)) as u32 + 1)
}

/// Holder id of the tier of the host with this first engine.
fn host_holder(first_engine: usize) -> HolderId {
    HolderId(3 * first_engine as u32 + 3)
}

/// Index of a medium in a [`Mirror`].
fn slot(medium: Medium) -> usize {
    match medium {
        Medium::Gpu | Medium::GpuWindow => 0,
        Medium::Cpu => 1,
    }
}
