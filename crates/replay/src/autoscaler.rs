//! The rule by which Kubernetes' Horizontal Pod Autoscaler, and so KEDA, turns a metric into a number of replicas.

use std::collections::VecDeque;

use cairn_fleet::engine_model::Micros;

/// One decision may double the replicas, or add this number of replicas.
const ADDED_AT_ONCE: u32 = 4;

/// The settings of an autoscaler whose metric is the number of engines that are needed.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Autoscaler {
    /// The fewest engines, of each role.
    pub engines_min: u32,
    /// The most engines, of each role.
    pub engines_max: u32,
    /// Time between two decisions.
    pub period: Micros,
    /// Nothing changes while the metric differs from the replicas by at most this share.
    pub tolerance: f64,
    /// A scale-in goes to the highest recommendation of this time.
    pub stabilization: Micros,
}

impl Autoscaler {
    /// The settings of the example in docs/autoscaling.md: the defaults of Kubernetes, with a longer window.
    #[must_use]
    pub const fn between(engines_min: u32, engines_max: u32) -> Self {
        Self {
            engines_min,
            engines_max,
            period: Micros(15_000_000),
            tolerance: 0.1,
            stabilization: Micros(1_800_000_000),
        }
    }
}

/// The recommendations of the stabilization window.
pub(crate) struct Recommendations(VecDeque<(Micros, u32)>);

impl Recommendations {
    /// The first recommendation is the number of replicas at the start.
    pub(crate) fn new(replicas: u32) -> Self {
        Self([(Micros(0), replicas)].into())
    }

    /// The next number of replicas. `replicas` includes engines that are still starting.
    pub(crate) fn decide(&mut self, rule: &Autoscaler, now: Micros, needed: f64, replicas: u32) -> u32 {
        let is_tolerated = (needed / f64::from(replicas) - 1.0).abs() <= rule.tolerance;
        let wanted = if is_tolerated { replicas } else { needed.ceil() as u32 };
        self.0
            .retain(|(at, earlier)| now.since(*at) < rule.stabilization && *earlier > wanted);
        self.0.push_back((now, wanted));
        let highest = self.0.front().map_or(wanted, |(_, highest)| *highest);
        let next = highest.min(replicas).max(wanted);
        next.min(replicas + replicas.max(ADDED_AT_ONCE))
            .clamp(rule.engines_min, rule.engines_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The replicas after each value of the metric, with a window of three periods.
    fn replicas(mut replicas: u32, metric: &[f64]) -> Vec<u32> {
        let rule = Autoscaler {
            stabilization: Micros(45_000_000),
            ..Autoscaler::between(2, 30)
        };
        let mut window = Recommendations::new(replicas);
        let decisions = (1..).zip(metric).map(|(step, needed)| {
            replicas = window.decide(&rule, Micros(step * rule.period.0), *needed, replicas);
            replicas
        });
        decisions.collect()
    }

    #[test]
    fn differences_within_the_tolerance_change_nothing() {
        assert_eq!(replicas(20, &[21.9, 18.1, 18.1, 18.1, 22.1]), [20, 20, 20, 20, 23]);
    }

    #[test]
    fn scale_out_is_immediate_but_limited() {
        assert_eq!(replicas(2, &[99.0; 4]), [6, 12, 24, 30]);
    }

    #[test]
    fn scale_in_goes_to_the_highest_value_of_the_window() {
        assert_eq!(replicas(10, &[3.0, 6.0, 0.0, 0.0, 0.0]), [10, 10, 6, 6, 2]);
    }
}
