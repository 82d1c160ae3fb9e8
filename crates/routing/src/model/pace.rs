//! The factor by which one worker differs from the model of its role.
//!
//! Slow clients and unseen load delay some observations, but only a slower engine delays every observation. So a worker
//! has a factor only while the latest observations agree, and a single observation that fits the model resets the
//! factor. Identical engines then have identical speeds, and noise can't concentrate requests on any engine.

use super::step::{Sample, StepModel};
use crate::Micros;

/// Number of observations that are kept for each worker.
const KEPT: usize = 12;
/// A worker is called slow from this multiple of the usual factor.
pub const SLOW_FROM: f64 = 2.0;
/// Upper limit of the factor.
const FACTOR_MAX: f64 = 64.0;
/// Age at which a factor is no longer a reference for other workers.
const FRESH: Micros = Micros::from_ms(60_000);
/// Time without a request after which a slower worker gets a probe request.
const PROBE_INTERVAL: Micros = Micros::from_ms(15_000);

/// A worker differs from the model if `count` observations in a row are each off by `factor` and by `noise_us`.
struct Streak {
    count: usize,
    factor: f64,
    noise_us: f64,
}

/// A large difference is detected quickly. A small difference, as between two GPU generations, needs more observations.
const STREAKS: [Streak; 2] = [
    Streak {
        count: 3,
        factor: SLOW_FROM,
        noise_us: 100_000.0,
    },
    Streak {
        count: 10,
        factor: 1.2,
        noise_us: 20_000.0,
    },
];

/// The pace of one worker.
#[derive(Clone, Debug)]
pub(crate) struct Pace {
    last: [Sample; KEPT],
    count: usize,
    observed: Micros,
    pub(crate) sent: Option<Micros>,
    /// How long the latest response took, or has taken so far.
    pub(crate) response_time: Micros,
    /// The worker's real time divided by the model's.
    pub(crate) factor: f64,
    /// The worker's factor relative to the usual factor of the role; 1 unless the worker is slow.
    pub(crate) slowdown: f64,
    /// Time of the last observation before the worker counted as slow.
    suspected: Micros,
    /// Whether work that began after `suspected` was observed. A single stall can explain all earlier observations.
    pub(crate) is_confirmed: bool,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            last: Default::default(),
            count: 0,
            observed: Micros(0),
            sent: None,
            response_time: Micros(0),
            factor: 1.0,
            slowdown: 1.0,
            suspected: Micros(0),
            is_confirmed: false,
        }
    }
}

impl Pace {
    pub(crate) fn on_sent(&mut self, now: Micros) {
        self.sent = Some(now);
    }

    pub(crate) fn observe(&mut self, now: Micros, sample: Sample) {
        if self.slowdown > 1.0 {
            self.is_confirmed |= now.since(self.suspected).0 as f64 >= sample.took_us;
        } else {
            (self.suspected, self.is_confirmed) = (now, false);
        }
        self.last[self.count % KEPT] = sample;
        self.count += 1;
        self.observed = now;
    }

    /// Whether an observation overlaps the last one, and both are far too late or far too early. One prefill that is unseen, or only
    /// assumed, spoils the times of all responses of a group.
    pub(crate) fn repeats_surprise(&self, now: Micros, sample: &Sample, model: &StepModel) -> bool {
        let surprise = |sample: &Sample| {
            let ratio = sample.took_us / model.time_us(&sample.amounts);
            (ratio.max(1.0 / ratio) >= SLOW_FROM).then_some(ratio > 1.0)
        };
        let is_alike = |last: &Sample| surprise(last).is_some() && surprise(last) == surprise(sample);
        let last = self.count.checked_sub(1).map(|at| &self.last[at % KEPT]);
        (now.since(self.observed).0 as f64) < sample.took_us && last.is_some_and(is_alike)
    }

    /// Handles a time that waits or unseen work in the engine made unmeasurable. A worker that seems fast attracts
    /// requests until no time is measurable, and nothing would then correct the factor. So such a worker's observations
    /// are dropped. Returns whether that happened.
    pub(crate) fn on_unmeasured(&mut self) -> bool {
        if self.factor < 1.0 {
            self.count = 0;
        }
        self.factor < 1.0
    }

    /// Whether the worker has been observed lately.
    pub(crate) fn is_fresh(&self, now: Micros) -> bool {
        self.count > 0 && now.since(self.observed) < FRESH
    }

    /// Sets the factor. All observations are compared anew, because the model may have changed since.
    pub(crate) fn compare(&mut self, model: &StepModel) {
        let mut rules = STREAKS
            .iter()
            .flat_map(|evidence| [(evidence, true), (evidence, false)]);
        let found = rules.find_map(|(evidence, is_late)| self.streak(model, evidence, is_late));
        self.factor = found.map_or(1.0, |factor| factor.clamp(1.0 / FACTOR_MAX, FACTOR_MAX));
    }

    /// The median ratio of real to expected time, if enough of the latest observations are all late or all early.
    fn streak(&self, model: &StepModel, evidence: &Streak, is_late: bool) -> Option<f64> {
        let mut ratios = [0.0; KEPT];
        let mut found = 0;
        for sample in (self.count.saturating_sub(KEPT)..self.count)
            .rev()
            .map(|at| &self.last[at % KEPT])
        {
            let expected = model.time_us(&sample.amounts);
            let (longer, shorter) = match is_late {
                true => (sample.took_us, expected),
                false => (expected, sample.took_us),
            };
            if longer < evidence.factor * shorter {
                break;
            }
            if longer - evidence.noise_us >= evidence.factor * (shorter + sample.doubt_us) {
                ratios[found] = sample.took_us / expected;
                found += 1;
            }
        }
        (found >= evidence.count).then(|| {
            *ratios[..found]
                .select_nth_unstable_by((found - 1) / 2, f64::total_cmp)
                .1
        })
    }

    /// Whether the worker's last request is too old to say anything about its pace.
    pub(crate) fn is_probe_due(&self, now: Micros) -> bool {
        self.sent
            .is_none_or(|sent| now.since(sent.max(self.observed)) >= PROBE_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::step::Amounts;

    #[test]
    fn only_work_that_began_later_confirms_a_slowdown() {
        let mut pace = Pace::default();
        let sample = Sample {
            took_us: 2e6,
            ..Sample::default()
        };
        pace.observe(Micros::from_ms(5_000), sample);
        pace.slowdown = 4.0;
        for (ms, is_confirmed) in [(5_100, false), (6_900, false), (7_100, true)] {
            pace.observe(Micros::from_ms(ms), sample);
            assert_eq!(pace.is_confirmed, is_confirmed);
        }
    }

    fn factor_after(ratios: &[f64]) -> f64 {
        let model = StepModel::new(false);
        let mut pace = Pace::default();
        let amounts = Amounts {
            steps: 100.0,
            ..Amounts::default()
        };
        for ratio in ratios {
            let sample = Sample {
                amounts,
                took_us: model.time_us(&amounts) * ratio,
                doubt_us: 0.0,
            };
            pace.observe(Micros(0), sample);
        }
        pace.compare(&model);
        (pace.factor * 100.0).round() / 100.0
    }

    #[test]
    fn only_observations_that_agree_set_a_worker_apart() {
        assert_eq!(factor_after(&[40.0]), 1.0);
        assert_eq!(factor_after(&[1.0, 5.0, 5.0]), 1.0);
        assert_eq!(factor_after(&[1.0, 4.0, 9.0, 3.0]), 4.0);
        assert_eq!(factor_after(&[4.0, 4.0, 4.0, 1.0]), 1.0);
        assert_eq!(factor_after(&[1.1; 12]), 1.0);
        assert_eq!(factor_after(&[1.5; 9]), 1.0);
        assert_eq!(factor_after(&[1.5; 10]), 1.5);
        assert_eq!(factor_after(&[0.6; 10]), 0.6);
    }
}
