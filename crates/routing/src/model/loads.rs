//! Learns how long the engines of a pool take to load a token from CPU memory and from shared storage.
//!
//! A load precedes the prefill of the prompt's rest, and routers see only the end of both. So a load's time is what remains after the
//! estimate of everything else.

use std::collections::VecDeque;

use super::speeds::Speeds;

/// Loads that are kept. Their median ignores a few prompts whose files were gone, or that waited for something else.
const KEPT: usize = 15;
/// Loads before the median replaces the default speed.
const NEEDED: usize = 3;
/// Shorter loads disappear in the error of the estimate.
pub(crate) const TOKENS_MIN: u32 = 512;

/// The shortest load from CPU memory that shows next to a prefill of `computed` tokens. Such loads are usually many times faster.
pub(crate) fn cpu_tokens_min(computed: u32) -> u32 {
    computed.saturating_mul(8).max(8 * TOKENS_MIN)
}

/// The source of a load.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Tier {
    Cpu,
    Shared,
}

/// A load whose time can be measured.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpectedLoad {
    pub(crate) tier: Tier,
    pub(crate) tokens: u32,
    /// The estimated TTFT without the load.
    pub(crate) other_us: u64,
}

/// The measured loads from each tier.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoadTimes {
    cpu: OfTier,
    shared: OfTier,
}

/// The latest loads from one tier, in nanoseconds per token.
#[derive(Clone, Debug, Default)]
struct OfTier {
    latest: VecDeque<u32>,
    median: Option<u32>,
}

impl LoadTimes {
    /// Learns from a request whose first token came after `took_us`.
    pub(crate) fn observe(&mut self, load: ExpectedLoad, took_us: u64) {
        let OfTier { latest, median } = match load.tier {
            Tier::Cpu => &mut self.cpu,
            Tier::Shared => &mut self.shared,
        };
        let ns = took_us.saturating_sub(load.other_us).saturating_mul(1_000) / u64::from(load.tokens.max(1));
        if latest.len() == KEPT {
            latest.pop_front();
        }
        latest.push_back(u32::try_from(ns).unwrap_or(u32::MAX).max(1));
        let mut sorted = Vec::from_iter(latest.iter().copied());
        sorted.sort_unstable();
        *median = (sorted.len() >= NEEDED).then(|| sorted[sorted.len() / 2]);
    }

    /// Puts the measured times into `speeds`.
    pub(crate) fn apply(&self, speeds: &mut Speeds) {
        if let Some(ns) = self.shared.median {
            speeds.shared_ns_per_token = ns;
            speeds.is_shared_measured = true;
            // Loaded blocks pass through CPU memory.
            speeds.cpu_ns_per_token = crate::DEFAULT_SPEEDS.cpu_ns_per_token.min(ns);
        }
        if let Some(ns) = self.cpu.median {
            speeds.cpu_ns_per_token = ns;
            speeds.is_cpu_measured = true;
        }
    }
}
