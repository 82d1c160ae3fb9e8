//! Parameter grids for tuning, so that baseline policies are compared at their best settings. `kv` has no parameters.
//!
//! Each parameter's values reach the top of its range, and include the defaults of the routers that the policy imitates.

use cairn_routing::PolicyConfig;
use cairn_routing::policy::{Chwbl, Prefix, Sticky};

use crate::report::Run;

/// The `tau_tokens` of llm-d's `prefix-cache-affinity-filter`: a `maxTTFTPenaltyMs` of 18 s, at a
/// `peakPrefillThroughput` of 15,928 tokens a second.
pub const LLM_D_TAU_TOKENS: u32 = 18 * 15_928;

/// SageMaker's range for `PrefixLength`, in powers of two.
const PREFIX_LENGTHS: [u32; 7] = [1_024, 2_048, 4_096, 8_192, 16_384, 32_768, 65_536];
/// Values within SageMaker's range for `ConcurrencyThreshold`: 1 overflows immediately, 1,024 practically never.
const THRESHOLDS: [u32; 11] = [1, 2, 3, 4, 8, 16, 32, 64, 128, 256, 1_024];
/// `chwbl` also takes prefixes that tell short prompts apart.
const HASHED_LENGTHS: [u32; 9] = [64, 256, 1_024, 2_048, 4_096, 8_192, 16_384, 32_768, 65_536];
/// Load limits of `chwbl`, in percent of the mean load.
const LOADS: [u32; 9] = [101, 105, 110, 125, 150, 200, 300, 500, 1_000];
/// Percentages of a prompt that have to be cached for `sticky` to keep a worker. vllm-router has 30, and llm-d 80.
const CACHED: [u32; 6] = [1, 30, 50, 80, 95, 100];
/// Differences in load, in tokens, above which `sticky` leaves a worker. With the last, it never does.
const TAUS: [u32; 10] = [
    0,
    2_048,
    4_096,
    8_192,
    16_384,
    32_768,
    65_536,
    131_072,
    LLM_D_TAU_TOKENS,
    1 << 30,
];

/// Returns the parameter sets to try, among them that of `policy`; just `policy` if there are no parameters.
#[must_use]
pub fn grid(policy: &PolicyConfig) -> Vec<PolicyConfig> {
    let mut sets = match policy {
        PolicyConfig::Prefix(_) => pairs(&PREFIX_LENGTHS, &THRESHOLDS, |prefix_length, concurrency_threshold| {
            PolicyConfig::Prefix(Prefix {
                prefix_length,
                concurrency_threshold,
            })
        }),
        PolicyConfig::Chwbl(_) => pairs(&HASHED_LENGTHS, &LOADS, |prefix_length, load_percent| {
            PolicyConfig::Chwbl(Chwbl {
                load_percent,
                prefix_length,
            })
        }),
        PolicyConfig::Sticky(_) => pairs(&CACHED, &TAUS, |cached_percent, tau_tokens| {
            PolicyConfig::Sticky(Sticky {
                cached_percent,
                tau_tokens,
            })
        }),
        _ => Vec::new(),
    };
    if !sets.contains(policy) {
        sets.push(policy.clone());
    }
    sets
}

fn pairs(firsts: &[u32], seconds: &[u32], set: fn(u32, u32) -> PolicyConfig) -> Vec<PolicyConfig> {
    let with = |first: u32| seconds.iter().map(move |second| set(first, *second));
    firsts.iter().copied().flat_map(with).collect()
}

/// Returns the run with the highest `score`. Ties are broken by the TTFT p90, and then by the mean TTFT.
#[must_use]
pub fn best(runs: &[Run], score: impl Fn(&Run) -> f64) -> Option<&Run> {
    runs.iter().min_by(|a, b| {
        let by_score = score(b).total_cmp(&score(a));
        let by_p90 = a.ttft_ms.p90.total_cmp(&b.ttft_ms.p90);
        by_score.then(by_p90).then(a.ttft_ms.mean.total_cmp(&b.ttft_ms.mean))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_parameter_is_tried_up_to_the_top_of_its_range() {
        for name in PolicyConfig::NAMES {
            let sets = grid(&PolicyConfig::by_name(name).unwrap());
            assert!(sets.iter().all(|set| set.build().is_ok()), "{name}");
            let sets = Vec::from_iter(sets.iter().map(|set| serde_json::to_value(set).unwrap()));
            for parameter in sets[0].as_object().unwrap().keys() {
                if let Some(top) = sets.iter().filter_map(|set| set[parameter].as_u64()).max() {
                    let above = format!("{name}:{parameter}={}", top + 1);
                    assert!(PolicyConfig::from_label(&above).is_err(), "{above} isn't reached");
                }
            }
        }
    }

    #[test]
    fn grid_has_the_given_parameters_and_those_of_llm_d() {
        let [given, llm_d] = ["sticky:tau_tokens=7", "sticky:tau_tokens=286704"].map(PolicyConfig::from_label);
        let given = given.unwrap();
        assert!(grid(&given).contains(&given) && grid(&given).contains(&llm_d.unwrap()));
    }
}
