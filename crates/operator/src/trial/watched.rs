//! The traffic before the first slice.

use cairn_router::trial::Request;
use cairn_trial::Traffic;

/// More requests than these add nothing to a rate and two percentiles.
const KEPT_MAX: usize = 100_000;

/// The requests that have ended while the command watched.
#[derive(Default)]
pub struct Watched {
    pub kept: Vec<Request>,
    count: usize,
}

impl Watched {
    pub fn add(&mut self, ended: Vec<Request>) {
        self.count += ended.len();
        let room = KEPT_MAX - self.kept.len();
        self.kept.extend(ended.into_iter().take(room));
    }

    /// The traffic of `watched_ms`. The `open` requests count with their age, which is less than their final time.
    pub fn traffic(&self, open: &[&Request], watched_ms: u64) -> Traffic {
        let all = || self.kept.iter().chain(open.iter().copied());
        Traffic {
            requests_per_s: (self.count + open.len()) as f64 * 1e3 / watched_ms.max(1) as f64,
            end_to_end_p90_ms: cairn_numbers::quantile(all().map(|request| request.age_ms), 0.9).unwrap_or(0.0),
            turn_gap_ms: cairn_numbers::median(all().filter_map(|request| request.turn_gap_ms)),
        }
    }
}
