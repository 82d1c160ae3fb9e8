//! The seeds of a simulation, and the choices that follow from one.

use std::collections::BTreeSet;
use std::ops::Range;

use cairn_testkit::env_or;
use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

/// The `usual` seeds and the `rare` ones, which show something that few seeds do.
///
/// `CAIRN_<name>_FIRST` and `CAIRN_<name>_SEEDS` select another range, and `CAIRN_<name>_ONLY=7,19` selects single seeds.
pub fn seeds<I: IntoIterator<Item = u64>>(
    name: &str,
    usual: Range<u64>,
    rare: &[u64],
    expand: impl Fn(Range<u64>) -> I,
) -> Vec<u64> {
    let first = env_or(&format!("CAIRN_{name}_FIRST"), usual.start);
    let range = first..first + env_or(&format!("CAIRN_{name}_SEEDS"), usual.end - usual.start);
    match env_or(&format!("CAIRN_{name}_ONLY"), String::new()).as_str() {
        "" if range == usual => expand(range).into_iter().chain(rare.iter().copied()).collect(),
        "" => expand(range).into_iter().collect(),
        list => list.split(',').map(|seed| seed.trim().parse().unwrap()).collect(),
    }
}

/// Whether a seed has broken exactly the rules that `known` lists for it. So a fault that is fixed has to leave that list.
pub fn are_known_faults<R: Ord + Copy>(broken: impl Iterator<Item = R>, seed: u64, known: &[(u64, R)]) -> bool {
    let known = known.iter().filter(|fault| fault.0 == seed).map(|fault| fault.1);
    broken.collect::<BTreeSet<_>>() == known.collect()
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

    /// A number of tokens. Each doubling is as likely as the next.
    pub fn length(&mut self, [least, most]: [u32; 2]) -> u32 {
        (f64::from(least) * (f64::from(most) / f64::from(least)).powf(self.0.random())) as u32
    }
}
