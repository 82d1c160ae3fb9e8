//! Percentiles of a sample. A result is a value from the sample, or `None` for an empty sample.

/// The least value that a `share` of the `sorted` values don't exceed, by the [nearest-rank
/// method](https://en.wikipedia.org/wiki/Percentile#The_nearest-rank_method).
#[must_use]
pub fn quantile_of_sorted<T: Copy>(sorted: &[T], share: f64) -> Option<T> {
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied()
}

/// Like [`quantile_of_sorted`], for values in any order.
pub fn quantile(values: impl IntoIterator<Item = f64>, share: f64) -> Option<f64> {
    quantile_of_sorted(&sorted(values), share)
}

/// The median; for an even count, the upper of the two middle values.
pub fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let sorted = sorted(values);
    sorted.get(sorted.len() / 2).copied()
}

fn sorted(values: impl IntoIterator<Item = f64>) -> Vec<f64> {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentiles_are_values_of_the_sample() {
        let values = [40.0, 15.0, 50.0, 20.0];
        let found = [0.0, 0.25, 0.3, 0.5, 0.9, 1.0].map(|share| quantile(values, share));
        assert_eq!(found, [15.0, 15.0, 20.0, 20.0, 50.0, 50.0].map(Some));
        assert_eq!(
            [median(values), median([]), quantile([], 0.5)],
            [Some(40.0), None, None]
        );
    }
}
