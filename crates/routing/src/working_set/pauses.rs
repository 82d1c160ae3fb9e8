//! Estimates how long conversations pause between two turns, and how many never continue.
//!
//! Unfinished pauses count as censored observations (the [Kaplan–Meier
//! estimator](https://en.wikipedia.org/wiki/Kaplan%E2%80%93Meier_estimator)), so the first few seconds give an
//! estimate.

use std::collections::VecDeque;

use crate::Micros;

/// Resolution of times.
pub(crate) const BUCKET: Micros = Micros::from_ms(250);
/// Pauses are counted in bins whose bounds grow by a factor of 2^(1/4), from one bucket to [`PAUSE_MAX`].
pub(crate) const BINS: usize = 45;
const BINS_PER_DOUBLING: usize = 4;
/// A longer pause counts as the end of a conversation, and so does a longer turn, whose router may have died.
pub(crate) const PAUSE_MAX: Micros = Micros(BUCKET.0 << (BINS / BINS_PER_DOUBLING));
/// Time over which the estimates are averaged.
pub(crate) const MEMORY: Micros = Micros::from_ms(90_000);

pub(crate) fn bucket(at: Micros) -> u64 {
    at.0 / BUCKET.0
}

/// The end of a bin in seconds.
pub(crate) fn bin_end_s(bin: usize) -> f64 {
    let root = 2f64.sqrt().sqrt();
    let steps: [f64; BINS_PER_DOUBLING] = [1.0, root, root * root, root * root * root];
    BUCKET.ms() / 1e3 * f64::from(1u32 << (bin / BINS_PER_DOUBLING)) * steps[bin % BINS_PER_DOUBLING]
}

/// The weight of an event with an age of `buckets`.
pub(crate) fn weight(buckets: u64) -> f64 {
    crate::average::weight(Micros(buckets.saturating_mul(BUCKET.0)), MEMORY)
}

/// The distribution of pauses. Each turn is weighted by an amount, such as a token count.
#[derive(Debug)]
pub(crate) struct Pauses {
    /// The paused amounts, indexed by the number of buckets since the turn ended.
    paused: VecDeque<u64>,
    latest: u64,
    /// The amounts that continued, binned by pause length and weighted by the turn's age.
    returned: [f64; BINS],
}

/// The estimate of [`Pauses`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct PauseDistribution {
    /// For each bin, the share that hasn't continued by the bin's end. The last bin's share never continues.
    pub(crate) shares: [f64; BINS],
    /// Lower bound on the share that never continues. Pauses beyond the longest observed pause may be as frequent as
    /// pauses from a quarter of that length up. The bound is 0 until that quarter is twice the mean, because ordinary
    /// pauses look like ends before then.
    pub(crate) least_ending: f64,
    /// Mean pause of the conversations that continue, in seconds.
    pub(crate) mean_s: f64,
    /// The amount that pauses now and will continue.
    pub(crate) returning: f64,
}

impl Default for Pauses {
    fn default() -> Self {
        Self {
            paused: VecDeque::new(),
            latest: 0,
            returned: [0.0; BINS],
        }
    }
}

impl Pauses {
    fn advance(&mut self, now: Micros) {
        let passed = bucket(now).saturating_sub(self.latest);
        if passed > 0 {
            self.latest += passed;
            (0..passed.min(bucket(PAUSE_MAX))).for_each(|_| self.paused.push_front(0));
            self.paused.truncate(bucket(PAUSE_MAX) as usize);
            let kept = weight(passed);
            self.returned.iter_mut().for_each(|sum| *sum *= kept);
        }
    }

    fn age(&self, at: Micros) -> usize {
        usize::try_from(self.latest.saturating_sub(bucket(at))).unwrap_or(usize::MAX)
    }

    /// A pause begins.
    pub(crate) fn on_end(&mut self, now: Micros, amount: u32) {
        self.advance(now);
        let age = self.age(now);
        if let Some(sum) = self.paused.get_mut(age) {
            *sum += u64::from(amount);
        }
    }

    /// Records that the pause that began at `ended` finished `waited` ago.
    pub(crate) fn on_return(&mut self, now: Micros, waited: Micros, ended: Micros, amount: u32) {
        self.advance(now);
        let age = self.age(ended);
        let pause_s = now.since(waited).since(ended).ms() / 1e3;
        if let Some((sum, bin)) = self
            .paused
            .get_mut(age)
            .zip((0..BINS).find(|bin| pause_s <= bin_end_s(*bin)))
        {
            *sum = sum.saturating_sub(amount.into());
            self.returned[bin] += weight(age as u64) * f64::from(amount);
        }
    }

    /// The amounts whose pause began at `since` or later.
    pub(crate) fn paused_since(&self, since: Micros) -> u64 {
        self.paused.iter().take(self.age(since).saturating_add(1)).sum()
    }

    /// `None` until a conversation has continued.
    pub(crate) fn survival(&mut self, now: Micros) -> Option<PauseDistribution> {
        let kept = weight(1);
        self.advance(now);
        let returned: f64 = self.returned.iter().sum();
        if returned <= 0.0 {
            return None;
        }
        let mut paused = [0.0; BINS];
        let mut weighted = [0.0; BINS];
        let mut bin = 0;
        let mut weight = 1.0;
        for (age, amount) in self.paused.iter().enumerate() {
            while bin + 1 < BINS && age as f64 * BUCKET.ms() / 1e3 > bin_end_s(bin) {
                bin += 1;
            }
            paused[bin] += *amount as f64;
            weighted[bin] += weight * *amount as f64;
            weight *= kept;
        }
        let mut reaching = returned + weighted.iter().sum::<f64>();
        let mut shares = [0.0; BINS];
        let mut share = 1.0;
        for bin in 0..BINS {
            let exposed = reaching - weighted[bin] / 2.0;
            share *= 1.0 - (self.returned[bin] / exposed.max(f64::MIN_POSITIVE)).min(1.0);
            shares[bin] = share;
            reaching -= self.returned[bin] + weighted[bin];
        }
        let returning = |bin: usize| paused[bin] * (1.0 - share / shares[bin.saturating_sub(1)].max(1e-9));
        let longest = (0..BINS)
            .rfind(|bin| paused[*bin] + self.returned[*bin] > 0.0)
            .unwrap_or(0);
        let mean_s = (0..BINS).map(|bin| self.returned[bin] * bin_end_s(bin)).sum::<f64>() / returned;
        let quarter = longest.saturating_sub(2 * BINS_PER_DOUBLING);
        let shows_ends = bin_end_s(longest) / 4.0 > 2.0 * mean_s;
        Some(PauseDistribution {
            mean_s,
            least_ending: if shows_ends {
                (2.0 * share - shares[quarter]).max(0.0)
            } else {
                0.0
            },
            shares,
            returning: (0..BINS).map(returning).sum(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ten turns end in each bucket, and `going_on` of them return after `pause_s`. Returns the estimate at the end.
    fn run(pauses: &mut Pauses, seconds: std::ops::Range<u64>, pause_s: u64, going_on: u32) -> PauseDistribution {
        let from = Micros::from_ms(1_000 * seconds.start);
        let pause = Micros::from_ms(1_000 * pause_s);
        for step in 4 * seconds.start..4 * seconds.end {
            let now = Micros(step * BUCKET.0);
            pauses.on_end(now, 10);
            if now >= from.plus(pause) {
                pauses.on_return(now, Micros(0), now.since(pause), going_on);
            }
        }
        pauses.survival(Micros::from_ms(1_000 * seconds.end)).unwrap()
    }

    fn left_after(survival: &PauseDistribution, seconds: f64) -> f64 {
        survival.shares[(0..BINS).find(|bin| bin_end_s(*bin) >= seconds).unwrap()]
    }

    #[test]
    fn first_seconds_give_an_estimate_although_most_turns_still_pause() {
        let survival = run(&mut Pauses::default(), 0..8, 3, 9);
        assert!((left_after(&survival, 2.0) - 1.0).abs() < 1e-9);
        assert!((0.05..0.25).contains(&left_after(&survival, 4.0)), "{survival:?}");
        assert!((90.0..130.0).contains(&survival.returning), "{survival:?}");
    }

    #[test]
    fn first_pauses_are_not_taken_for_ends() {
        let ending_after = |seconds| run(&mut Pauses::default(), 0..seconds, 1, 2).least_ending;
        assert!(ending_after(3) < 1e-9);
        assert!((ending_after(20) - 0.8).abs() < 0.05);
    }

    #[test]
    fn estimate_follows_a_step_without_overshoot() {
        let mut pauses = Pauses::default();
        let mut ending = left_after(&run(&mut pauses, 0..600, 2, 9), 100.0);
        assert!((ending - 0.1).abs() < 0.01, "{ending}");
        for start in (600..1_200).step_by(100) {
            let next = left_after(&run(&mut pauses, start..start + 100, 2, 4), 100.0);
            assert!(next >= ending - 0.01 && next <= 0.62, "{ending}, then {next}");
            ending = next;
        }
        assert!((ending - 0.6).abs() < 0.02, "{ending}");
    }
}
