//! Damages valid inputs of parsers at random. Equal seeds give equal inputs.

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

/// Calls `check` with `cases` damaged copies of each sample. A panic is preceded by the number of the sample and the case.
pub fn each_damaged(samples: &[&[u8]], cases: u64, mut check: impl FnMut(&[u8])) {
    for (number, sample) in samples.iter().enumerate() {
        for case in 0..cases {
            let mut random = SmallRng::seed_from_u64(case << 8 | number as u64);
            let bytes = damage(sample, &mut random);
            let announced = Announced(number, case);
            check(&bytes);
            std::mem::forget(announced);
        }
    }
}

/// Says which input failed, if it is dropped by a panic.
struct Announced(usize, u64);

impl Drop for Announced {
    fn drop(&mut self) {
        eprintln!("sample {}, case {}", self.0, self.1);
    }
}

fn damage(sample: &[u8], random: &mut SmallRng) -> Vec<u8> {
    let mut bytes = sample.to_vec();
    for _ in 0..random.random_range(1..6) {
        if bytes.is_empty() {
            break;
        }
        let at = random.random_range(0..bytes.len());
        let end = (at + random.random_range(1..40)).min(bytes.len());
        match random.random_range(0..6) {
            0 => bytes[at] = random.random(),
            1 => drop(bytes.drain(at..end)),
            2 => bytes.truncate(at),
            3 => bytes
                .splice(at..at, sample[..end.min(sample.len())].to_vec())
                .for_each(drop),
            4 => bytes[at] = b"{}[]\"\\,;:\n\r\t 0-eE.'"[random.random_range(0..19)],
            _ => bytes[at..end].reverse(),
        }
    }
    bytes
}

/// Divides an input into parts of random sizes, as a connection may.
pub fn parts<'a>(mut input: &'a [u8], random: &mut SmallRng) -> Vec<&'a [u8]> {
    let mut parts = Vec::new();
    while !input.is_empty() {
        let most = [1, 5, 60, input.len()][random.random_range(0..4)].min(input.len());
        let (part, rest) = input.split_at(random.random_range(1..=most));
        parts.push(part);
        input = rest;
    }
    parts
}
