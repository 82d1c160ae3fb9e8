//! Recognizes the slowest requests by a running estimate.

use parking_lot::Mutex;

/// Number of latest requests that a request is compared with.
const WINDOW: usize = 1_000;
/// A request is slow if fewer requests of the window than this number (1 %) took longer.
const SLOWEST: usize = WINDOW / 100;

/// The durations of the latest requests. Of the first [`WINDOW`] requests, the slowest 1 % are all recognized, and also
/// some others, since little is known at first.
#[derive(Default)]
pub(crate) struct SlowRequests(Mutex<Latest>);

#[derive(Default)]
struct Latest {
    durations: Vec<u64>,
    oldest: usize,
}

impl SlowRequests {
    /// Adds a request, and returns whether the request is slow.
    pub(crate) fn add(&self, duration_us: u64) -> bool {
        let mut latest = self.0.lock();
        // Stops after a few steps for a typical request.
        let mut longer = latest.durations.iter().filter(|other| **other > duration_us);
        let is_slow = longer.nth(SLOWEST - 1).is_none();
        if latest.durations.len() < WINDOW {
            latest.durations.push(duration_us);
        } else {
            let oldest = latest.oldest;
            latest.durations[oldest] = duration_us;
            latest.oldest = (oldest + 1) % WINDOW;
        }
        is_slow
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn slowest_percent_of_the_latest_requests_is_found() {
        let mut random = SmallRng::seed_from_u64(7);
        let slow = SlowRequests::default();
        let durations: Vec<u64> = (0..5_000).map(|_| random.random_range(0..1_000_000)).collect();
        let mut found = Vec::new();
        for (at, duration) in durations.iter().enumerate() {
            let before = &durations[at.saturating_sub(WINDOW)..at];
            let longer = before.iter().filter(|other| *other > duration).count();
            found.push(slow.add(*duration));
            assert_eq!(found[at], longer < SLOWEST, "{at}");
        }
        let mut first: Vec<usize> = (0..WINDOW).collect();
        first.sort_by_key(|at| std::cmp::Reverse(durations[*at]));
        assert!(first[..SLOWEST].iter().all(|at| found[*at]));
        let late = found[WINDOW..].iter().filter(|is_slow| **is_slow).count();
        assert!((20..80).contains(&late), "{late} of 4,000");
    }
}
