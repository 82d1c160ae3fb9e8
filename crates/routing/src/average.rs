//! The two kinds of [exponentially weighted moving average](https://en.wikipedia.org/wiki/Exponential_smoothing): one forgets with
//! time, the other with each new value. Also a maximum that forgets.

use crate::Micros;

/// The weight of a value of this `age`, with the time constant `memory`. The half-life is 0.69 times `memory`.
pub(crate) fn weight(age: Micros, memory: Micros) -> f64 {
    libm::exp(-(age.0 as f64) / memory.0 as f64)
}

/// A sum whose terms lose [`weight`] with a time constant of `MEMORY_S` seconds. At a steady rate, the sum equals the
/// total of the last `MEMORY_S` seconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DecayingSum<const MEMORY_S: u64> {
    sum: f64,
    at: Micros,
}

impl<const MEMORY_S: u64> DecayingSum<MEMORY_S> {
    pub(crate) const MEMORY: Micros = Micros::from_ms(1_000 * MEMORY_S);

    pub(crate) fn get(&self, now: Micros) -> f64 {
        match now.since(self.at) {
            age if age == Micros(0) || self.sum == 0.0 => self.sum,
            age => self.sum * weight(age, Self::MEMORY),
        }
    }

    /// The recent amount per microsecond.
    pub(crate) fn rate(&self, now: Micros) -> f64 {
        self.get(now) / Self::MEMORY.0 as f64
    }

    pub(crate) fn add(&mut self, now: Micros, amount: f64) {
        (self.sum, self.at) = (self.get(now) + amount, self.at.max(now));
    }
}

/// The mean of about the last `COUNT` values.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct MovingMean<const COUNT: u32> {
    mean: f64,
    count: u32,
}

impl<const COUNT: u32> MovingMean<COUNT> {
    pub(crate) fn add(&mut self, value: f64) {
        self.count = (self.count + 1).min(COUNT);
        self.mean += (value - self.mean) / f64::from(self.count);
    }

    /// `None` before the first value.
    pub(crate) fn get(&self) -> Option<f64> {
        (self.count > 0).then_some(self.mean)
    }
}

/// The largest value of about the last minute.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecentPeak {
    /// The peak of each period, the latest first.
    peaks: [f64; 7],
    period: u64,
}

impl RecentPeak {
    const PERIOD: Micros = Micros::from_ms(10_000);

    /// Adds a value, and returns the peak.
    pub(crate) fn add(&mut self, now: Micros, value: f64) -> f64 {
        let passed = (now.0 / Self::PERIOD.0).saturating_sub(self.period);
        self.period += passed;
        let expired = passed.min(self.peaks.len() as u64) as usize;
        self.peaks.rotate_right(expired);
        self.peaks[..expired].fill(0.0);
        self.peaks[0] = self.peaks[0].max(value);
        self.peaks.into_iter().fold(0.0, f64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_rate_gives_the_sum_of_the_time_constant() {
        let mut sum = DecayingSum::<10>::default();
        (1..=2_000).for_each(|tick| sum.add(Micros::from_ms(100 * tick), 1.0));
        let after = |seconds: u64| sum.get(Micros::from_ms(200_000 + 1_000 * seconds)).round();
        assert_eq!([after(0), after(7), sum.get(Micros::NEVER)], [101.0, 50.0, 0.0]);
    }

    #[test]
    fn mean_is_exact_at_first_and_then_forgets() {
        let mut mean = MovingMean::<4>::default();
        assert_eq!(mean.get(), None);
        [1.0, 2.0, 6.0].into_iter().for_each(|value| mean.add(value));
        assert_eq!(mean.get(), Some(3.0));
        (0..30).for_each(|_| mean.add(10.0));
        assert!(mean.get() > Some(9.99));
    }
}
