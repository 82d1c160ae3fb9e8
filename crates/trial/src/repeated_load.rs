//! The statistics of one load that was played through several routers.
//!
//! Requests that are close in time aren't independent. So the load is cut into periods, which take the place of a trial's pairs.
//! A period's requests count together in all runs, because repeating a load adds no new traffic.

use crate::estimate::{Estimate, Interval};
use crate::tally::Count;

/// More periods would be shorter than a queue lasts, and fewer would widen the interval.
const PERIODS: usize = 12;

/// Which requests of a load have met their SLOs with one router, in any number of runs.
#[derive(Clone, Debug, Default)]
pub struct Attainment([Count; PERIODS]);

impl Attainment {
    /// Adds a run. `met` has one value for each request, in the order of arrival.
    pub fn add_run(&mut self, met: &[bool]) {
        for (at, is_met) in met.iter().enumerate() {
            self.0[at * PERIODS / met.len()] += Count {
                requests: 1,
                met: (*is_met).into(),
            };
        }
    }

    /// The SLO attainment with its 95 % interval; `None` for fewer than two requests.
    #[must_use]
    pub fn share(&self) -> Option<Interval> {
        let interval = Estimate::contrast(&self.0.map(|count| [count]), [1.0])?.interval();
        Some(Interval {
            low: interval.low.max(0.0),
            ..interval
        })
    }

    /// This SLO attainment minus that of another router on the same load.
    #[must_use]
    pub fn lead_over(&self, other: &Self) -> Option<Interval> {
        let pairs: [_; PERIODS] = std::array::from_fn(|at| [self.0[at], other.0[at]]);
        Some(Estimate::difference(&pairs)?.interval())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(misses: impl Fn(usize) -> bool) -> Attainment {
        let mut attainment = Attainment::default();
        attainment.add_run(&Vec::from_iter((0..240).map(|at| !misses(at))));
        attainment
    }

    #[test]
    fn misses_in_one_burst_widen_the_interval() {
        let even = run(|at| at % 10 == 0).share().unwrap();
        let burst = run(|at| at < 24).share().unwrap();
        assert_eq!((even.value, burst.value), (0.9, 0.9));
        assert!(even.low > 0.85 && burst.low < 0.75, "{even:?} {burst:?}");
    }

    #[test]
    fn share_is_never_certain_and_stays_from_0_to_1() {
        let all = run(|_| false).share().unwrap();
        let none = run(|_| true).share().unwrap();
        assert!(all.low < 1.0 && all.high == 1.0, "{all:?}");
        assert!(none.low == 0.0 && none.high > 0.0, "{none:?}");
        assert_eq!(Attainment::default().share(), None);
    }

    #[test]
    fn burst_that_hits_both_routers_leaves_the_lead_clear() {
        let first = run(|at| at < 40);
        let lead = first.lead_over(&run(|at| at < 40 || at % 5 == 0)).unwrap();
        assert!((lead.value - 40.0 / 240.0).abs() < 1e-9 && lead.low > 0.05, "{lead:?}");
        assert!(first.lead_over(&run(|at| at >= 160)).unwrap().low < 0.0);
    }

    #[test]
    fn repeating_a_burst_does_not_narrow_the_interval() {
        let mut twice = run(|at| at < 24);
        let once = twice.share();
        twice.add_run(&Vec::from_iter((0..240).map(|at| at >= 24)));
        assert_eq!(twice.share(), once);
    }
}
