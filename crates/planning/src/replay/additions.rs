//! The additions that `--advise` can make to a fleet: caches of several sizes, and prefill engines.

use cairn_fleet::engine_model::ModelConfig;
use cairn_replay::trace::Trace;
use cairn_replay::{Model, Options};

/// Sizes of a host's CPU tier to choose from, in GiB: from a part of a small host's memory to more than most hosts have.
const CPU_TIER_GIB: [u64; 7] = [64, 128, 256, 512, 1_024, 2_048, 4_096];
/// Sizes of a store that all engines share, in GiB.
const SHARED_STORE_GIB: [u64; 7] = [256, 512, 1_024, 2_048, 4_096, 8_192, 16_384];

/// A cache behind the GPU caches.
#[derive(Clone, Copy)]
pub enum Cache {
    CpuTier,
    SharedStore,
}

impl Cache {
    /// The sizes in GiB that are larger than the fleet's own and can be simulated, in ascending order.
    pub fn sizes(self, trace: &Trace, options: &Options, kv_bytes_per_token: u64) -> Vec<u64> {
        let block = u64::from(options.for_trace(trace).block_size);
        let with = |gib: &u64| self.added(options, *gib, kv_bytes_per_token);
        match self {
            Self::CpuTier => {
                let useful =
                    options.cpu_tokens.saturating_add(1).max(block)..=u64::from(ModelConfig::BLOCKS_MAX) * block;
                CPU_TIER_GIB
                    .into_iter()
                    .filter(|gib| useful.contains(&with(gib).cpu_tokens))
                    .collect()
            }
            Self::SharedStore => {
                let is_useful = |gib: &u64| with(gib).shared_tokens > options.shared_tokens.max(block);
                SHARED_STORE_GIB.into_iter().filter(is_useful).collect()
            }
        }
    }

    /// The fleet with this cache.
    pub fn added(self, options: &Options, gib: u64, kv_bytes_per_token: u64) -> Options {
        let (mut options, tokens) = (options.clone(), (gib << 30) / kv_bytes_per_token);
        match self {
            Self::CpuTier => options.cpu_tokens = tokens / options.ranks_per_host(),
            Self::SharedStore => options.shared_tokens = tokens,
        }
        options
    }

    pub fn words(self, gib: u64, options: &Options) -> String {
        match self {
            Self::CpuTier if options.engines_per_host == 1 => format!("a CPU tier of {gib} GiB per engine"),
            Self::CpuTier => format!("a CPU tier of {gib} GiB per host"),
            Self::SharedStore => format!("a shared store of {gib} GiB"),
        }
    }
}

/// Whether the engine model and the scenario allow prefill engines.
pub fn can_split(options: &Options) -> bool {
    options.model == Model::Default && !options.scenario.changes_fleet()
}
