//! Percentiles in bounded memory.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Each bucket is 2 % wider than the one before, so a percentile is within 1 % of the true one.
const GROWTH: f64 = 1.02;
/// With these bounds, a histogram has at most 1,200 buckets.
const VALUE_MIN: f64 = 0.1;
const VALUE_MAX: f64 = 1e9;

/// Percentiles of a time.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Percentiles {
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
}

/// The counts of the buckets that have any.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Histogram(BTreeMap<i16, u64>);

impl Histogram {
    pub(crate) fn add(&mut self, value: Option<f64>) {
        if let Some(value) = value.filter(|value| !value.is_nan()) {
            let bucket = value.clamp(VALUE_MIN, VALUE_MAX).log(GROWTH).round();
            *self.0.entry(bucket as i16).or_default() += 1;
        }
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (bucket, count) in &other.0 {
            *self.0.entry(*bucket).or_default() += count;
        }
    }

    pub(crate) fn quantile(&self, share: f64) -> Option<f64> {
        let rank = (share * self.0.values().sum::<u64>() as f64).ceil() as u64;
        let mut seen = 0;
        let (bucket, _) = self.0.iter().find(|(_, count)| {
            seen += **count;
            seen >= rank
        })?;
        Some(GROWTH.powi((*bucket).into()))
    }

    pub(crate) fn percentiles(&self) -> Option<Percentiles> {
        let at = |share| self.quantile(share).map(|ms| (ms * 10.0).round() / 10.0);
        Some(Percentiles {
            p50: at(0.5)?,
            p90: at(0.9)?,
            p99: at(0.99)?,
        })
    }
}
