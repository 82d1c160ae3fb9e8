//! The seeds of a simulation, and the choices that follow from one.

use std::ops::Range;

use cairn_testkit::SeedSearch;
use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// Like [`cairn_testkit::seeds`], but a range also gets seeds with DP groups, pipelines and speculation.
pub fn seeds_with_shapes(name: &str, usual: Range<u64>) -> SeedSearch {
    SeedSearch::from_env(name, usual, super::shapes::with_shapes)
}

pub struct Dice(SmallRng);

impl Dice {
    pub fn new(seed: u64) -> Self {
        Self(SmallRng::seed_from_u64(seed))
    }

    pub fn within<T: SampleUniform>(&mut self, range: impl SampleRange<T>) -> T {
        self.0.random_range(range)
    }

    pub fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.within(0..values.len())]
    }

    pub fn chance(&mut self, probability: f64) -> bool {
        self.0.random_bool(probability)
    }

    pub fn coin(&mut self) -> bool {
        self.0.random()
    }

    pub fn maybe<T: Copy>(&mut self, probability: f64, values: &[T]) -> Option<T> {
        self.chance(probability).then(|| self.pick(values))
    }

    /// The gap between two arrivals of a Poisson process, in mean gaps.
    pub fn exponential(&mut self) -> f64 {
        -f64::ln(1.0 - self.within(0.0..1.0))
    }

    /// A number of tokens. Each doubling is as likely as the next.
    pub fn length(&mut self, [least, most]: [u32; 2]) -> u32 {
        (f64::from(least) * (f64::from(most) / f64::from(least)).powf(self.0.random())) as u32
    }
}
