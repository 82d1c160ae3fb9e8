//! [SplitMix64](https://doi.org/10.1145/2714064.2660195). Unlike the generators of `rand`, this generator gives the
//! same numbers in every release. Recorded decisions, affinity hashes and the schedules of trials depend on these
//! numbers.

/// The first number of the generator with this `seed`. Every bit of the result depends on every bit of the seed, so the
/// function also serves as a hash.
#[must_use]
#[inline]
pub const fn mix(seed: u64) -> u64 {
    let mut z = seed.wrapping_add(SplitMix::STEP);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// A SplitMix64 generator. The field is the state, which starts as the seed.
#[derive(Clone, Debug)]
pub struct SplitMix(pub u64);

impl SplitMix {
    /// What each number adds to the state: 2^64 divided by the golden ratio.
    pub const STEP: u64 = 0x9e37_79b9_7f4a_7c15;

    /// The next number.
    #[inline]
    pub fn draw(&mut self) -> u64 {
        let number = mix(self.0);
        self.0 = self.0.wrapping_add(Self::STEP);
        number
    }

    /// A number in `0..end`; 0 if the range is empty.
    #[inline]
    pub fn below(&mut self, end: u64) -> u64 {
        self.draw() % end.max(1)
    }

    /// A number in `start..end`.
    pub fn range(&mut self, start: u64, end: u64) -> u64 {
        start + self.below(end - start)
    }

    /// A position in a list of `len` items.
    pub fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// True with a probability of `percent`.
    pub fn happens(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_those_of_the_reference() {
        let mut random = SplitMix(1_234_567);
        let numbers = [random.draw(), random.draw()];
        assert_eq!(numbers, [6_457_827_717_110_365_317, 3_203_168_211_198_807_973]);
    }
}
