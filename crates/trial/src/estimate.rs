//! The difference between the sides' SLO attainments, with its 95 % interval.
//!
//! Each side's attainment is the share of all its requests, so a busy slice weighs more than a quiet one. Requests of one slice aren't
//! independent, but pairs nearly are. So the variance comes from leaving out one pair at a time (the jackknife).

use serde::{Deserialize, Serialize};

use crate::tally::Count;

/// The 97.5 % quantiles of Student's distribution, from one degree of freedom.
const STUDENT: [f64; 20] = [
    12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228, 2.201, 2.179, 2.160, 2.145, 2.131, 2.120,
    2.110, 2.101, 2.093, 2.086,
];
/// The 80 % quantile of the normal distribution: a trial of the advised length decides four times in five.
const POWER: f64 = 0.842;
const PAIRS_ADVISED_MAX: usize = 100_000;

/// An SLO attainment, or Cairn's minus the rival's, as shares, with its 95 % interval.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Interval {
    /// The measured value.
    pub value: f64,
    /// The lower end.
    pub low: f64,
    /// The upper end.
    pub high: f64,
}

/// A value that the pairs estimate, and its standard error.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Estimate {
    pub(crate) value: f64,
    pub(crate) error: f64,
    pairs: usize,
}

impl Estimate {
    /// Each pair has Cairn's count, then the rival's.
    pub(crate) fn difference(pairs: &[[Count; 2]]) -> Option<Self> {
        Self::contrast(pairs, [1.0, -1.0])
    }

    /// Adds the share of each column with its sign. `None` unless every column has requests in two pairs.
    pub(crate) fn contrast<const N: usize>(pairs: &[[Count; N]], signs: [f64; N]) -> Option<Self> {
        let pairs: Vec<_> = (pairs.iter())
            .filter(|pair| pair.iter().any(|count| count.requests > 0))
            .collect();
        let totals: [Count; N] = std::array::from_fn(|at| pairs.iter().map(|pair| pair[at]).sum());
        let without = |pair: &[Count; N]| -> Option<f64> {
            (0..N)
                .map(|at| Some(signs[at] * (totals[at] - pair[at]).share()?))
                .sum()
        };
        let value = without(&[Count::default(); N])?;
        let others: Vec<f64> = pairs.iter().map(|pair| without(pair)).collect::<Option<_>>()?;
        let count = others.len() as f64;
        let mean = others.iter().sum::<f64>() / count;
        let jackknife = others.iter().map(|other| (other - mean).powi(2)).sum::<f64>() * (count - 1.0) / count;
        // Pairs can agree by chance, as when no request misses. Independent requests set a lower bound (Agresti and Caffo, 2000).
        let independent = totals.iter().map(|total| {
            let requests = total.requests as f64 + 2.0;
            let share = (total.met as f64 + 1.0) / requests;
            share * (1.0 - share) / requests
        });
        Some(Self {
            value,
            error: jackknife.max(independent.sum()).sqrt(),
            pairs: pairs.len(),
        })
    }

    /// The mean of one value for each pair, without the `trimmed` share at each end (Tukey and McLaughlin's trimmed t-test).
    /// `None` unless two finite values remain.
    pub(crate) fn mean(values: impl Iterator<Item = f64>, trimmed: f64) -> Option<Self> {
        let mut all = Vec::from_iter(values.filter(|value| value.is_finite()));
        all.sort_by(f64::total_cmp);
        let cut = (trimmed * all.len() as f64) as usize;
        let kept @ [low, .., high] = &all[cut..all.len() - cut] else {
            return None;
        };
        let winsorized = || all.iter().map(|value| value.clamp(*low, *high));
        let (centre, count) = (winsorized().sum::<f64>() / all.len() as f64, kept.len() as f64);
        let squares: f64 = winsorized().map(|value| (value - centre).powi(2)).sum();
        Some(Self {
            value: kept.iter().sum::<f64>() / count,
            error: (squares / (count - 1.0) / count).sqrt(),
            pairs: kept.len(),
        })
    }

    pub(crate) fn is_above_zero(&self) -> bool {
        self.value > self.half_width()
    }

    fn half_width(&self) -> f64 {
        student(self.pairs) * self.error
    }

    pub(crate) fn differs_from_zero(&self) -> bool {
        self.value.abs() > self.half_width()
    }

    pub(crate) fn interval(&self) -> Interval {
        Interval {
            value: self.value,
            low: (self.value - self.half_width()).max(-1.0),
            high: (self.value + self.half_width()).min(1.0),
        }
    }

    /// The pairs that a trial needs in all, so that its interval doesn't reach a value at this distance from the truth.
    pub(crate) fn pairs_to_resolve(&self, distance: f64) -> Option<usize> {
        let deviation = self.error * (self.pairs as f64).sqrt();
        (self.pairs + 1..PAIRS_ADVISED_MAX)
            .find(|pairs| (student(*pairs) + POWER) * deviation < distance * (*pairs as f64).sqrt())
    }
}

/// Beyond the table, the formula is within 0.002 of the quantile.
fn student(pairs: usize) -> f64 {
    let freedom = pairs.saturating_sub(1).max(1);
    STUDENT.get(freedom - 1).copied().unwrap_or(1.96 + 2.5 / freedom as f64)
}
