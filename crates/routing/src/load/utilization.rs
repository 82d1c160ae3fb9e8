//! Recent utilization of a pool.

use crate::Micros;
use crate::average::weight;

/// The value of [`Utilization::share`] if all workers are busy all the time.
pub(crate) const FULL_UTILIZATION: u64 = 1 << 16;

/// Averaging time of the utilization: long enough for dozens of prefills, and shorter than the time in which traffic
/// shifts.
const AVERAGING_TIME: Micros = Micros::from_ms(10_000);

/// Mean share of time in which the workers of a pool have prefills to do.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Utilization {
    share: f64,
    at: Micros,
}

impl Utilization {
    /// Takes a sample: `busy` of `all` workers have prefills to do.
    pub(crate) fn observe(&mut self, now: Micros, busy: u64, all: u64) {
        // An idle time only halves the share. The next burst would otherwise meet no load penalty, and copy prefixes
        // everywhere.
        let kept = weight(now.since(self.at), AVERAGING_TIME).max(0.5);
        self.at = self.at.max(now);
        self.share = kept * self.share + (1.0 - kept) * busy as f64 / all.max(1) as f64;
    }

    /// The mean share, as a fraction of [`FULL_UTILIZATION`].
    pub(crate) fn share(&self) -> u64 {
        (self.share * FULL_UTILIZATION as f64) as u64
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
}
