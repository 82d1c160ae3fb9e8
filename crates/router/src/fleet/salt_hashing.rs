//! The salt in the block keys of engines whose KV events have it [only in their hashes](cairn_facts::HashedSalts).

use cairn_facts::dialect;
use cairn_index::{EngineType, WorkerSpec};

/// What the hash of a prompt's first block depends on, in addition to the request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SaltHashing {
    engine: EngineType,
    block_tokens: u32,
}

impl SaltHashing {
    /// `None` if the worker's KV events name the salt.
    pub(crate) fn of(spec: &WorkerSpec) -> Option<Self> {
        dialect(spec.engine_type()).salt.in_hashes.map(|_| Self {
            engine: spec.engine_type(),
            block_tokens: spec.engine_block_size,
        })
    }

    /// What replaces `salt` in the keys of a prompt. `None` without a salt, or without a whole block of the engine.
    pub(crate) fn stand_in(self, salt: &str, prompt: &[u32]) -> Option<String> {
        let block = prompt.get(..self.block_tokens as usize)?;
        dialect(self.engine).salt.in_hashes?.of_request(salt, block)
    }
}
