//! How an engine reuses its caches: what the API says, what routers report, and what the events have shown.

use cairn_blocks::BlockKey;
use cairn_index::{CacheNotes, ReuseRule, SourceSpec, Tier};

/// What an engine's API says about its caches.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CacheTraits {
    /// Tokens in a block; 0 if unknown. The unit of [`crate::SourceConfig::capacity_blocks`].
    pub block_tokens: u32,
    /// The engine reports the cache size only in blocks. Each can hold a block of any group, also a larger block.
    pub counts_blocks: bool,
    /// What a hit needs besides the blocks in the events.
    pub hidden: Hidden,
    /// Other engines store blocks in this engine's outer tiers too.
    pub shares_tier: bool,
    /// Tokens in a chunk of the CPU tier; 0 if unknown.
    pub chunk_tokens: u32,
}

/// What an engine's events lack. A model with windows and states has the limits of states.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Hidden {
    /// The events show all that a hit needs.
    #[default]
    Nothing,
    /// Sliding windows, which stay until evicted.
    Windows,
    /// Mamba states, which later requests on the same path may drop.
    States,
}

/// The end of a prompt that a router has sent to an engine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PromptEnd {
    /// Root key of the prompt's namespace.
    pub root: BlockKey,
    /// Number of blocks before `keys`.
    pub skipped: u32,
    /// Keys of the last full blocks.
    pub keys: Vec<BlockKey>,
    /// The cached tokens that the router had predicted and that the engine has reported, once the response has arrived.
    pub hit: Option<(u32, u32)>,
}

impl PromptEnd {
    /// Number of full blocks.
    pub(crate) fn depth(&self) -> usize {
        self.skipped as usize + self.keys.len()
    }

    /// The key after `depth` blocks, if known.
    pub(crate) fn key(&self, depth: usize) -> Option<BlockKey> {
        match depth {
            0 => Some(self.root),
            _ => self.keys.get(depth.checked_sub(self.skipped as usize + 1)?).copied(),
        }
    }
}

/// How an engine reuses its caches, according to the events so far. The source's registration must include these facts,
/// so that routers predict the cached tokens that the engine will report.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EngineReuse {
    /// Which part of a cached prefix the engine reuses.
    pub rule: ReuseRule,
    /// Tokens that the engine moves to or from the CPU tier at once, if more than a block.
    pub cpu_chunk: Option<u32>,
    /// Whether the events have chunks that LMCache has named.
    pub has_foreign_chunks: bool,
    /// What operators should know.
    pub notes: CacheNotes,
    /// Capacity of the GPU cache in tokens, if the engine reports a wrong size.
    pub capacity_tokens: Option<u64>,
}

impl EngineReuse {
    /// Adds these facts to a source's description.
    pub fn describe(&self, spec: &mut SourceSpec) {
        let worker = &mut spec.worker;
        worker.describe(|description| {
            description.reuse = self.rule;
            description.notes = self.notes.clone();
            // LMCache's server sends the same events, but the engine shows it as a store.
            description.caching.ignores_salt |= self.has_foreign_chunks && description.caching.store.is_none();
        });
        if let Some(tokens) = self.capacity_tokens {
            worker.capacity_blocks = tokens.div_ceil(worker.engine_block_size.max(1).into());
        }
        if let Some(chunk) = self.cpu_chunk {
            let cpu = spec.holders.iter_mut().filter(|holder| holder.tier == Tier::Cpu);
            cpu.for_each(|holder| holder.fetch_unit = chunk);
        }
    }
}
