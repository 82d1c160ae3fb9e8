//! The counters at earlier times, so that a report can cover the last hours or days.

use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

use super::computed::ComputedTotals;
use super::peers::SentByPeer;

/// Time between two moments that are kept.
const STEP: Duration = Duration::from_secs(600);
/// Longest time for which earlier counters are kept.
const AGE_MAX: Duration = Duration::from_secs(7 * 86_400);
/// Maximum number of accounts and pools in all moments together, about 100 to 250 bytes each.
const ENTRIES_MAX: usize = 200_000;

/// The counter values of an account.
#[derive(Clone, Default)]
pub(super) struct Totals {
    pub requests: u64,
    pub prompt_tokens: u64,
    pub saved_tokens: u64,
    pub assumed_tokens: u64,
    pub saved_seconds: f64,
    pub prefill_seconds: f64,
    pub computed: ComputedTotals,
    pub output_tokens: u64,
    pub tier_tokens: [u64; 5],
}

impl Totals {
    /// The increase since `before`.
    pub(super) fn since(self, before: &Self) -> Self {
        Self {
            requests: self.requests - before.requests,
            prompt_tokens: self.prompt_tokens - before.prompt_tokens,
            saved_tokens: self.saved_tokens - before.saved_tokens,
            assumed_tokens: self.assumed_tokens - before.assumed_tokens,
            saved_seconds: self.saved_seconds - before.saved_seconds,
            prefill_seconds: self.prefill_seconds - before.prefill_seconds,
            computed: self.computed.since(&before.computed),
            output_tokens: self.output_tokens - before.output_tokens,
            tier_tokens: std::array::from_fn(|at| self.tier_tokens[at] - before.tier_tokens[at]),
        }
    }
}

/// All counters at one time.
pub(super) struct Moment {
    pub at: Instant,
    /// By the accounts' numbers. Later accounts are missing.
    pub accounts: HashMap<u64, Totals>,
    /// Queried and cached tokens of engines by pool.
    pub engines: HashMap<String, [u64; 2]>,
    pub peers: SentByPeer,
}

impl Moment {
    fn entries(&self) -> usize {
        self.accounts.len() + self.engines.len() + self.peers.len()
    }
}

/// The kept moments, oldest first.
pub(super) struct Past {
    moments: VecDeque<Moment>,
    /// Number of accounts and pools in all kept moments.
    entries: usize,
}

impl Past {
    /// Begins with the router's start, when all counters were 0.
    pub(super) fn new(started: Instant) -> Self {
        let first = Moment {
            at: started,
            accounts: HashMap::new(),
            engines: HashMap::new(),
            peers: SentByPeer::new(),
        };
        Self {
            moments: VecDeque::from([first]),
            entries: 0,
        }
    }

    /// Whether the next snapshot of the counters is due.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        let last = self.moments.back();
        last.is_none_or(|last| now.duration_since(last.at) >= STEP)
    }

    /// Adds a moment, and drops the oldest moments above the limits.
    pub(super) fn add(&mut self, moment: Moment) {
        let now = moment.at;
        self.entries += moment.entries();
        self.moments.push_back(moment);
        while let Some(oldest) = self.moments.front()
            && (now.duration_since(oldest.at) > AGE_MAX || self.entries > ENTRIES_MAX)
        {
            self.entries -= oldest.entries();
            self.moments.pop_front();
        }
    }

    /// Replaces the counts of the `heir` and of the accounts that it takes over by their `sum`, at each moment.
    pub(super) fn merge(&mut self, heir: u64, ended: &[u64], sum: impl Fn(Vec<Totals>) -> Totals) {
        for moment in &mut self.moments {
            let parts = Vec::from_iter(
                ended
                    .iter()
                    .chain([&heir])
                    .filter_map(|number| moment.accounts.remove(number)),
            );
            if !parts.is_empty() {
                self.entries -= parts.len() - 1;
                moment.accounts.insert(heir, sum(parts));
            }
        }
    }

    /// The moment that is closest to `period` before `now`.
    pub(super) fn closest(&self, now: Instant, period: Duration) -> Option<&Moment> {
        let error = |moment: &&Moment| now.duration_since(moment.at).abs_diff(period);
        self.moments.iter().min_by_key(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments_have_limits() {
        let start = Instant::now();
        let mut past = Past::new(start);
        let mut add = |step: u32, accounts: usize| {
            past.add(Moment {
                at: start + STEP * step,
                accounts: (0..accounts as u64).map(|number| (number, Totals::default())).collect(),
                engines: HashMap::new(),
                peers: SentByPeer::new(),
            });
            (past.moments.len(), past.entries)
        };
        for step in 1..=1_008 {
            assert_eq!(add(step, 1).0, step as usize + 1);
        }
        assert_eq!(add(1_009, 1).0, 1_009, "a week is kept");
        assert_eq!(add(1_010, ENTRIES_MAX - 10), (11, ENTRIES_MAX));
    }
}
