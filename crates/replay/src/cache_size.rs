//! Finds the smallest cache that gives most of the benefit of a very large cache.

use crate::report::Run;

/// Share of the largest cache's gain that is enough.
const ENOUGH: f64 = 0.8;

/// Returns the smallest of the ascending `sizes` that achieves most of the largest size's gain in hit rate, with the
/// run. If the largest size gains less than `relevant`, the largest is returned. `None` if there are no sizes, or if a
/// simulation was interrupted.
///
/// # Errors
/// The errors of `simulate`.
pub fn smallest_useful<E>(
    sizes: &[u64],
    current_hit: f64,
    relevant: f64,
    mut simulate: impl FnMut(u64) -> Result<Option<Run>, E>,
) -> Result<Option<(u64, Run)>, E> {
    let Some((largest, smaller)) = sizes.split_last() else {
        return Ok(None);
    };
    let Some(run) = simulate(*largest)? else {
        return Ok(None);
    };
    let gain = run.hit - current_hit;
    let mut best = (*largest, run);
    if gain < relevant {
        return Ok(Some(best));
    }
    // Larger caches hit more, so the sizes can be bisected.
    let (mut from, mut to) = (0, smaller.len());
    while from < to {
        let middle = usize::midpoint(from, to);
        let Some(run) = simulate(sizes[middle])? else {
            return Ok(None);
        };
        if run.hit - current_hit >= ENOUGH * gain {
            best = (sizes[middle], run);
            to = middle;
        } else {
            from = middle + 1;
        }
    }
    Ok(Some(best))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    /// A run whose hit rate grows with the size up to `most` at 512.
    fn run(size: u64, most: f64) -> Run {
        let hit = 0.3 + (most - 0.3) * (size.min(512) as f64 / 512.0);
        serde_json::from_value(serde_json::json!({
            "policy": "kv", "parameters": {"name": "kv"}, "seed": 1, "hit": hit, "oracle_fraction": 1.0, "fetched": 0.0,
            "split_share": 0.0, "predicted_hit": hit, "ttft_ms": {"p50": 1.0, "p90": 1.0, "p99": 1.0, "mean": 1.0},
            "ttft_curve_ms": [], "utilisation": 0.1, "throughput_rps": 1.0, "overflow": 0, "reasons": {}, "refused": 0,
            "queued": 0, "retries": 0, "request_share": [], "work_share": [], "work_max_over_mean": 1.0, "preemptions": 0,
            "changes_s": [], "windows": []
        }))
        .unwrap()
    }

    #[test]
    fn smallest_cache_with_most_of_the_gain_is_found() {
        let sizes = [64, 128, 256, 512, 1_024, 2_048];
        let mut simulated = Vec::new();
        let found = smallest_useful(&sizes, 0.3, 0.01, |size| {
            simulated.push(size);
            Ok::<_, Infallible>(Some(run(size, 0.5)))
        });
        assert_eq!(found.unwrap().unwrap().0, 512);
        assert!(simulated.len() <= 4, "{simulated:?}");
    }

    #[test]
    fn useless_cache_is_simulated_once() {
        let mut count = 0;
        let found = smallest_useful(&[64, 128, 256], 0.3, 0.01, |size| {
            count += 1;
            Ok::<_, Infallible>(Some(run(size, 0.301)))
        });
        assert_eq!((found.unwrap().unwrap().0, count), (256, 1));
        let interrupted = |_| Ok::<_, Infallible>(None);
        assert_eq!(smallest_useful(&[], 0.3, 0.01, interrupted), Ok(None));
        assert_eq!(smallest_useful(&[64], 0.3, 0.01, interrupted), Ok(None));
    }
}
