//! The increase of each pool's counters during the last minute.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const MINUTE: Duration = Duration::from_secs(60);

/// A pool's requests, prompt tokens, cached tokens, requests with an SLO, and requests that met the SLO.
pub(crate) type Counts = [u64; 5];

/// Samples of the counters by pool, oldest first. Only the first sample can be older than a minute.
#[derive(Default)]
pub(crate) struct Minute(Mutex<VecDeque<(Instant, BTreeMap<String, Counts>)>>);

impl Minute {
    pub(crate) fn add(&self, now: Instant, sample: BTreeMap<String, Counts>) {
        let mut samples = self.0.lock();
        samples.push_back((now, sample));
        while samples.get(1).is_some_and(|(at, _)| now.duration_since(*at) >= MINUTE) {
            samples.pop_front();
        }
    }

    /// The difference between a pool's `current` counters and the oldest sample.
    pub(crate) fn increase(&self, pool: &str, current: Counts) -> Counts {
        let before = self.0.lock().front().and_then(|(_, sample)| sample.get(pool).copied());
        std::array::from_fn(|at| current[at].saturating_sub(before.unwrap_or_default()[at]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_leave_after_a_minute() {
        let (minute, start) = (Minute::default(), Instant::now());
        for second in 0..200 {
            minute.add(
                start + Duration::from_secs(second),
                [("m".to_owned(), [second; 5])].into(),
            );
            assert_eq!(minute.increase("m", [second; 5]), [second.min(60); 5]);
        }
        assert_eq!(minute.increase("new", [7; 5]), [7; 5]);
    }
}
