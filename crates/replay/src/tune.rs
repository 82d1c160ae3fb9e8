//! Parameter grids for tuning, so that baseline policies are compared at their best settings. `kv` has no parameters.

use cairn_routing::PolicyConfig;
use cairn_routing::policy::{Chwbl, Prefix, Sticky};

use crate::report::Run;

/// SageMaker's range for `PrefixLength`, in powers of two.
const PREFIX_LENGTHS: [u32; 7] = [1_024, 2_048, 4_096, 8_192, 16_384, 32_768, 65_536];
/// Values within SageMaker's range for `ConcurrencyThreshold`: 1 overflows immediately, 1,024 practically never.
const THRESHOLDS: [u32; 10] = [1, 2, 3, 4, 8, 16, 32, 64, 256, 1_024];
/// Load limits of `chwbl`, in percent of the mean load.
const LOADS: [u32; 6] = [105, 110, 125, 150, 200, 300];
/// Percentages of a prompt that have to be cached for `sticky` to keep a worker.
const CACHED: [u32; 3] = [50, 80, 95];
/// Differences in load, in tokens, above which `sticky` leaves a worker.
const TAUS: [u32; 7] = [2_048, 4_096, 8_192, 16_384, 32_768, 65_536, 131_072];

/// Returns the parameter sets to try; just `policy` if there are no parameters.
#[must_use]
pub fn grid(policy: &PolicyConfig) -> Vec<PolicyConfig> {
    match policy {
        PolicyConfig::Prefix(_) => PREFIX_LENGTHS
            .iter()
            .flat_map(|&prefix_length| {
                THRESHOLDS.iter().map(move |&concurrency_threshold| Prefix {
                    prefix_length,
                    concurrency_threshold,
                })
            })
            .map(PolicyConfig::Prefix)
            .collect(),
        PolicyConfig::Chwbl(_) => PREFIX_LENGTHS
            .iter()
            .flat_map(|&prefix_length| {
                LOADS.iter().map(move |&load_percent| Chwbl {
                    load_percent,
                    prefix_length,
                })
            })
            .map(PolicyConfig::Chwbl)
            .collect(),
        PolicyConfig::Sticky(_) => CACHED
            .iter()
            .flat_map(|&cached_percent| {
                TAUS.iter().map(move |&tau_tokens| Sticky {
                    cached_percent,
                    tau_tokens,
                })
            })
            .map(PolicyConfig::Sticky)
            .collect(),
        _ => vec![policy.clone()],
    }
}

/// Returns the run with the lowest 90th percentile of the time to first token; ties are broken by the mean.
#[must_use]
pub fn best(runs: &[Run]) -> Option<&Run> {
    let rank = |run: &&Run| (run.ttft_ms.p90, run.ttft_ms.mean);
    runs.iter().min_by(|a, b| {
        let (a, b) = (rank(a), rank(b));
        a.0.total_cmp(&b.0).then(a.1.total_cmp(&b.1))
    })
}
