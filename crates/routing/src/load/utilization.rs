//! Recent utilization of a pool, and the recent work of each worker.
//!
//! Both use integers only, so that they are equal on every machine.

use crate::Micros;

/// The value of [`Utilization::share`] if all workers are busy all the time.
pub(crate) const FULL_UTILIZATION: u64 = 1 << 16;

/// Averaging time of the utilization: long enough for dozens of prefills, and shorter than the time in which traffic
/// shifts.
const AVERAGING_TIME: Micros = Micros::from_ms(10_000);

/// Half-life of recent work: a few turns of a conversation, so that a worker that just got expensive requests is passed
/// over if all else is equal.
const HALF_LIFE: Micros = Micros::from_ms(40_000);

/// One prefill in a [`RecentWork`] that counts prefills, so that the decay of a few doesn't round to 0.
pub(crate) const RECENT_PREFILL: u64 = 1 << 10;

/// Mean share of time in which the workers of a pool have prefills to do.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Utilization {
    share: u64,
    at: Micros,
}

impl Utilization {
    /// Takes a sample: `busy` of `all` workers have prefills to do.
    pub(crate) fn observe(&mut self, now: Micros, busy: u64, all: u64) {
        let (span, window) = (now.since(self.at).0.min(AVERAGING_TIME.0), AVERAGING_TIME.0);
        self.at = self.at.max(now);
        let state = busy * FULL_UTILIZATION / all.max(1);
        self.share = (self.share * window + state * span) / (window + span);
    }

    /// The mean share, as a fraction of [`FULL_UTILIZATION`].
    pub(crate) fn share(&self) -> u64 {
        self.share
    }
}

/// Prefill work that a worker received recently, in tokens at zero context.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecentWork {
    work: u64,
    at: Micros,
}

impl RecentWork {
    /// The decayed sum: exactly half after each half-life, and linear in between.
    pub(crate) fn work(&self, now: Micros) -> u64 {
        let span = now.since(self.at).0;
        let halved = self.work >> (span / HALF_LIFE.0).min(63);
        halved - halved.saturating_mul(span % HALF_LIFE.0) / (2 * HALF_LIFE.0)
    }

    /// Adds the work of a new request.
    pub(crate) fn add(&mut self, now: Micros, work: u64) {
        *self = Self {
            work: self.work(now).saturating_add(work),
            at: self.at.max(now),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_is_the_time_average_of_busy_workers() {
        let mut utilization = Utilization::default();
        for i in 0..2_000u64 {
            utilization.observe(Micros::from_ms(i * 50), [8, 8, 0, 0, 2, 6][i as usize % 6], 8);
        }
        assert!(
            (utilization.share() as f64 / FULL_UTILIZATION as f64 - 0.5).abs() < 0.05,
            "{utilization:?}"
        );
        let before = utilization.share();
        (0..1_000).for_each(|_| utilization.observe(Micros::from_ms(1_999 * 50), 8, 8));
        assert_eq!(utilization.share(), before);
    }

    #[test]
    fn recent_work_halves_every_forty_seconds() {
        let mut recent = RecentWork::default();
        recent.add(Micros::from_ms(1_000), 8_000);
        assert_eq!(recent.work(Micros::from_ms(41_000)), 4_000);
        assert_eq!(recent.work(Micros::from_ms(121_000)), 1_000);
        assert_eq!(recent.work(Micros(u64::MAX)), 0);
        let left: Vec<u64> = (0..200)
            .map(|s| recent.work(Micros::from_ms(1_000 + s * 1_000)))
            .collect();
        assert!(left.is_sorted_by(|a, b| a >= b), "{left:?}");
        recent.add(Micros::from_ms(41_000), 100);
        assert_eq!(recent.work(Micros::from_ms(41_000)), 4_100);
    }
}
