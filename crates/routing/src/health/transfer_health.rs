//! Failure rates of KV transfers between pairs of workers. Pairs that fail too often are avoided for a while.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use crate::Micros;

/// Time over which failures are counted, and for which a failing pair is avoided.
pub const WINDOW: Micros = Micros::from_ms(30_000);

/// Maximum tolerated share of failed transfers, in percent.
pub const FAILURES_PERCENT: u32 = 5;

/// Minimum number of failures before a pair is avoided, whatever their share.
pub const FAILURES_MIN: u32 = 2;

/// Maximum number of pairs in the table: 128 prefill times 128 decode workers. Further pairs replace the least recently
/// used ones.
pub const MAX_PAIRS: usize = 16_384;

/// Number of a pair's requests in a row that have to fail before the transfer is blamed, if it can't be seen.
const SUSPECTED_MIN: u32 = 3;

#[derive(Clone, Copy, Debug, Default)]
struct PairHistory {
    /// Requests in a row that failed for an unknown reason.
    suspected: u32,
    /// Start of the current half window.
    since: Micros,
    /// Transfers and failures in the current half window.
    current: (u32, u32),
    /// The same in the half window before.
    previous: (u32, u32),
    avoided_until: Micros,
    last_used: Micros,
}

impl PairHistory {
    fn roll(&mut self, now: Micros) {
        let half = Micros(WINDOW.0 / 2);
        let passed = now.since(self.since).0 / half.0;
        if passed >= 1 {
            self.previous = if passed == 1 { self.current } else { (0, 0) };
            self.current = (0, 0);
            self.since = now;
        }
    }
}

/// Transfer failures of all pairs.
#[derive(Debug, Default)]
pub struct TransferHealth {
    pairs: BTreeMap<(WorkerId, WorkerId), PairHistory>,
}

impl TransferHealth {
    /// Records a transfer from `prefill` to `decode`. Returns `true` if the pair is avoided from now on.
    pub fn observe(&mut self, now: Micros, prefill: WorkerId, decode: WorkerId, ok: bool) -> bool {
        let pair = self.history(now, prefill, decode);
        pair.current.0 = pair.current.0.saturating_add(1);
        pair.current.1 = pair.current.1.saturating_add(u32::from(!ok));
        let (total, failed) = (pair.current.0 + pair.previous.0, pair.current.1 + pair.previous.1);
        let failing =
            failed >= FAILURES_MIN && u64::from(failed) * 100 > u64::from(total) * u64::from(FAILURES_PERCENT);
        if failing && !ok && now >= pair.avoided_until {
            pair.avoided_until = now.plus(WINDOW);
            // Counting starts from 0 when the pair is used again.
            pair.current = (0, 0);
            pair.previous = (0, 0);
            return true;
        }
        false
    }

    /// Records a split request that failed somewhere behind a sidecar.
    pub(crate) fn suspect(&mut self, now: Micros, prefill: WorkerId, decode: WorkerId) {
        let pair = self.history(now, prefill, decode);
        pair.suspected += 1;
        if pair.suspected >= SUSPECTED_MIN {
            (pair.suspected, pair.avoided_until) = (0, now.plus(WINDOW));
        }
    }

    /// Records a split request that was served.
    pub(crate) fn acquit(&mut self, prefill: WorkerId, decode: WorkerId) {
        if let Some(pair) = self.pairs.get_mut(&(prefill, decode)) {
            pair.suspected = 0;
        }
    }

    fn history(&mut self, now: Micros, prefill: WorkerId, decode: WorkerId) -> &mut PairHistory {
        if self.pairs.len() >= MAX_PAIRS
            && !self.pairs.contains_key(&(prefill, decode))
            && let Some(oldest) = self.pairs.iter().min_by_key(|(_, p)| p.last_used).map(|(k, _)| *k)
        {
            self.pairs.remove(&oldest);
        }
        let pair = self.pairs.entry((prefill, decode)).or_insert(PairHistory {
            since: now,
            ..PairHistory::default()
        });
        pair.roll(now);
        pair.last_used = now;
        pair
    }

    /// Whether a split should not use this pair.
    #[must_use]
    pub fn avoided(&self, now: Micros, prefill: WorkerId, decode: WorkerId) -> bool {
        self.pairs
            .get(&(prefill, decode))
            .is_some_and(|p| now < p.avoided_until)
    }

    /// Removes all pairs of a worker.
    pub fn remove(&mut self, worker: WorkerId) {
        self.pairs.retain(|(p, d), _| *p != worker && *d != worker);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const P: WorkerId = WorkerId(1);
    const D: WorkerId = WorkerId(2);

    fn at(ms: u64) -> Micros {
        Micros::from_ms(ms)
    }

    #[test]
    fn failing_pair_is_avoided_for_thirty_seconds() {
        let mut health = TransferHealth::default();
        // 4 requests per second for 30 s, and one in ten fails: more than 5 %.
        let first = (0..120u64)
            .find(|i| health.observe(at(i * 250), P, D, i % 10 != 9))
            .expect("the pair is detected");
        assert!(first <= 20, "detected at request {first}");
        let seen = first * 250;
        assert!(health.avoided(at(seen + 29_999), P, D));
        assert!(!health.avoided(at(seen + 30_000), P, D));
        assert!(!health.avoided(at(seen), D, P), "the opposite direction isn't avoided");
        for i in 0..100 {
            assert!(!health.observe(at(seen + 30_000 + i * 250), P, D, true));
        }
    }

    #[test]
    fn one_failure_or_four_percent_are_tolerated() {
        let mut health = TransferHealth::default();
        assert!(!health.observe(at(0), P, D, false));
        let mut health = TransferHealth::default();
        for i in 0..1_000u64 {
            let ok = i < 100 || i % 25 != 0;
            assert!(!health.observe(at(i * 10), P, D, ok), "at {i}");
        }
    }

    #[test]
    fn number_of_pairs_is_limited() {
        let mut health = TransferHealth::default();
        for i in 0..(MAX_PAIRS as u32 + 10) {
            health.observe(at(u64::from(i)), WorkerId(i), D, true);
        }
        assert_eq!(health.pairs.len(), MAX_PAIRS);
        health.remove(D);
        assert!(health.pairs.is_empty());
    }
}
