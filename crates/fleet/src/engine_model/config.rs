//! Configuration of one simulated engine core: cache sizes, scheduler limits, tiers and timing.

use serde::{Deserialize, Serialize};

use super::timing::{InvalidTiming, Timing};

/// When blocks are copied to the host-memory tier.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CpuStorePolicy {
    /// Every block, once full on the GPU.
    #[default]
    OnStore,
    /// A block, on the second use.
    OnSecondUse,
    /// A block, when the last GPU copy is evicted.
    OnEviction,
}

/// Configuration of the host-memory tier.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CpuTierConfig {
    /// Capacity in blocks.
    pub blocks: u32,
    /// When blocks are copied there.
    #[serde(default)]
    pub store: CpuStorePolicy,
}

/// Configuration of one engine core (one data-parallel rank).
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct ModelConfig {
    /// Tokens per engine block.
    pub block_size: u32,
    /// Physical GPU blocks, including the null block.
    pub gpu_blocks: u32,
    /// Maximum length of prompt plus output, in tokens.
    pub max_model_len: u32,
    /// Maximum number of tokens per step.
    pub max_batched_tokens: u32,
    /// Maximum number of sequences in the running batch.
    pub max_num_seqs: u32,
    /// Maximum number of LoRA adapters in the running batch; 0 for no limit.
    pub max_loras: u32,
    /// Maximum number of waiting requests; further requests are rejected.
    pub waiting_max: u32,
    /// Whether prefix caching is on.
    pub prefix_caching: bool,
    /// Whether the engine speculates with EAGLE or MTP, and so computes the last block of every cached prefix again.
    pub eagle: bool,
    /// Window of the model's sliding-window layers in tokens; 0 without such layers. Window blocks are cached
    /// separately.
    pub sliding_window: u32,
    /// Host-memory tier, if any.
    pub cpu: Option<CpuTierConfig>,
    /// Blocks that the host-memory tier stores and loads at once.
    pub cpu_chunk: u32,
    /// Step costs, with the numbers of ranks, stages and drafts.
    pub timing: Timing,
    /// Whether the ranks of a DP group gather prefills, like vLLM with `--enable-prefill-hold`.
    pub prefill_hold: bool,
    /// Whether store events contain the tokens. Replay computes block keys directly, and needs no tokens.
    pub tokens_in_events: bool,
    /// Whether every token is an output. Replay needs only the first and the last token of each request.
    pub every_token: bool,
    /// Seed of the engine's block hashes; real engines draw one per process.
    pub hash_seed: u64,
    /// Seconds for which blocks are held for a decode engine.
    pub hold_s: f64,
}

impl Default for ModelConfig {
    fn default() -> Self {
        Self {
            block_size: 16,
            gpu_blocks: 8_193,
            max_model_len: 32_768,
            max_batched_tokens: 8_192,
            max_num_seqs: 256,
            max_loras: 0,
            waiting_max: super::constants::WAITING_MAX,
            prefix_caching: true,
            eagle: false,
            sliding_window: 0,
            cpu: None,
            cpu_chunk: 1,
            timing: Timing::default(),
            prefill_hold: false,
            tokens_in_events: true,
            every_token: true,
            hash_seed: 0,
            hold_s: super::constants::HELD_BLOCKS_EXPIRY_S,
        }
    }
}

/// Why a configuration is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidModel {
    /// A size is outside its range.
    #[error("{field} is {value}; give {range}")]
    OutOfRange {
        /// Name of the field.
        field: &'static str,
        /// The given value.
        value: u64,
        /// The accepted values, in words.
        range: &'static str,
    },
    /// The costs, or the numbers of ranks, stages or drafts, are impossible.
    #[error(transparent)]
    Timing(#[from] InvalidTiming),
    /// A request of the maximum length doesn't fit into the cache, and would wait forever.
    #[error(
        "a request of max_model_len = {max_model_len} tokens needs {needed} blocks of {block_size} tokens, but the cache has only {usable} usable ones; raise gpu_blocks or lower max_model_len"
    )]
    CacheTooSmall {
        /// Maximum request length in tokens.
        max_model_len: u32,
        /// Blocks that such a request needs.
        needed: u32,
        /// Tokens per block.
        block_size: u32,
        /// Blocks that can hold content.
        usable: u32,
    },
}

impl ModelConfig {
    /// Maximum number of blocks. Bookkeeping for 2^24 blocks takes about 0.5 GB.
    pub const BLOCKS_MAX: u32 = 1 << 24;

    /// Checks that all values are in range, and that the longest request fits into the cache.
    pub fn validate(&self) -> Result<(), InvalidModel> {
        self.timing.validate()?;
        let ranges: [(&'static str, u64, u64, u64, &'static str); 7] = [
            ("block_size", self.block_size.into(), 1, 4096, "1 to 4096 tokens"),
            (
                "gpu_blocks",
                self.gpu_blocks.into(),
                2,
                Self::BLOCKS_MAX.into(),
                "2 to 16777216 blocks",
            ),
            (
                "max_batched_tokens",
                self.max_batched_tokens.into(),
                1,
                1 << 24,
                "1 to 16777216 tokens",
            ),
            ("cpu_chunk", self.cpu_chunk.into(), 1, 4096, "1 to 4096 blocks"),
            (
                "sliding_window",
                self.sliding_window.into(),
                0,
                if self.cpu.is_some() { 0 } else { 1 << 24 },
                "0 to 16777216 tokens, and 0 with a host-memory tier",
            ),
            (
                "max_num_seqs",
                self.max_num_seqs.into(),
                1,
                1 << 20,
                "1 to 1048576 sequences",
            ),
            (
                "cpu.blocks",
                self.cpu.map_or(1, |c| c.blocks.into()),
                1,
                Self::BLOCKS_MAX.into(),
                "1 to 16777216 blocks, or no tier",
            ),
        ];
        for (field, value, low, high, range) in ranges {
            if value < low || value > high {
                return Err(InvalidModel::OutOfRange { field, value, range });
            }
        }
        if self.max_model_len < 2 {
            let value = self.max_model_len.into();
            return Err(InvalidModel::OutOfRange {
                field: "max_model_len",
                value,
                range: "2 tokens or more",
            });
        }
        let groups = if self.sliding_window > 0 { 2 } else { 1 };
        let needed = self.max_model_len.div_ceil(self.block_size).saturating_mul(groups);
        let usable = self.gpu_blocks - 1;
        if needed > usable {
            let (max_model_len, block_size) = (self.max_model_len, self.block_size);
            return Err(InvalidModel::CacheTooSmall {
                max_model_len,
                needed,
                block_size,
                usable,
            });
        }
        Ok(())
    }
}
