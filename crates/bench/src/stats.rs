//! Percentiles of measured values.

use std::time::Duration;

/// The value below which the share `p` (0 to 1) of all values lies; 0 if there are none.
pub fn percentile(values: &[Duration], p: f64) -> Duration {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    cairn_numbers::quantile_of_sorted(&sorted, p).unwrap_or_default()
}

/// The middle value, or the upper of the two middle values; NaN if there are none.
pub fn median(values: Vec<f64>) -> f64 {
    cairn_numbers::median(values).unwrap_or(f64::NAN)
}
