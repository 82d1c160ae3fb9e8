//! Summaries of the times of many requests.

use serde::{Deserialize, Serialize};

/// A time of many requests, in milliseconds.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Latency {
    /// Median.
    pub p50: f64,
    /// 90th percentile.
    pub p90: f64,
    /// 99th percentile.
    pub p99: f64,
    /// Mean.
    pub mean: f64,
}

/// Quantiles of a [`curve`].
pub(crate) const CURVE_QUANTILES: [f64; 23] = [
    0.01, 0.05, 0.1, 0.15, 0.2, 0.25, 0.3, 0.35, 0.4, 0.45, 0.5, 0.55, 0.6, 0.65, 0.7, 0.75, 0.8, 0.85, 0.9, 0.95,
    0.98, 0.99, 1.0,
];

impl Latency {
    /// Summarises the times of many requests, given in milliseconds and any order.
    #[must_use]
    pub fn of(mut ms: Vec<f64>) -> Self {
        ms.sort_by(f64::total_cmp);
        Self::of_sorted(&ms)
    }

    /// Like [`Latency::of`], but `None` without any time.
    #[must_use]
    pub fn of_any(ms: Vec<f64>) -> Option<Self> {
        (!ms.is_empty()).then(|| Self::of(ms))
    }

    /// The mean of each figure over several runs; `None` without any.
    #[must_use]
    pub fn mean_of(runs: impl IntoIterator<Item = Self>) -> Option<Self> {
        let runs: Vec<Self> = runs.into_iter().collect();
        let mean = |of: fn(&Self) -> f64| runs.iter().map(of).sum::<f64>() / runs.len() as f64;
        (!runs.is_empty()).then(|| Self {
            p50: mean(|run| run.p50),
            p90: mean(|run| run.p90),
            p99: mean(|run| run.p99),
            mean: mean(|run| run.mean),
        })
    }

    pub(crate) fn of_sorted(ms: &[f64]) -> Self {
        Self {
            p50: quantile(ms, 0.5),
            p90: quantile(ms, 0.9),
            p99: quantile(ms, 0.99),
            mean: ms.iter().fold(0.0, |sum, ms| sum + ms) / ms.len().max(1) as f64,
        }
    }
}

/// Returns the value below which `share` of the sorted values lie; 0 for an empty slice.
pub(crate) fn quantile(sorted: &[f64], share: f64) -> f64 {
    cairn_numbers::quantile_of_sorted(sorted, share).unwrap_or(0.0)
}

/// The distribution of sorted values: the [`CURVE_QUANTILES`].
pub(crate) fn curve(sorted: &[f64]) -> Vec<f64> {
    CURVE_QUANTILES.iter().map(|share| quantile(sorted, *share)).collect()
}

/// Time per output token (TPOT) of a response that took `decode_ms` from the first token to the last. `None` for a
/// single token.
#[must_use]
pub fn time_per_output_token(decode_ms: f64, output_tokens: u64) -> Option<f64> {
    (output_tokens > 1).then(|| decode_ms / (output_tokens - 1) as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_token_has_no_time_per_output_token() {
        assert_eq!(
            [0, 1, 5].map(|tokens| time_per_output_token(80.0, tokens)),
            [None, None, Some(20.0)]
        );
    }

    #[test]
    fn mean_of_runs_is_taken_for_each_figure() {
        let mean = Latency::mean_of([Latency::of(vec![1.0, 3.0]), Latency::of(vec![5.0])]).unwrap();
        assert_eq!((mean.p50, mean.p99, mean.mean), (3.0, 4.0, 3.5));
        assert_eq!((Latency::mean_of([]), Latency::of_any(Vec::new())), (None, None));
    }
}
