//! Damages valid inputs of parsers at random. Equal seeds give equal inputs.

use bytes::BytesMut;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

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

/// Says which input failed, if dropped by a panic.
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

/// Gives a decoder one part after the other. Returns everything up to the first error, and that error.
pub fn decode_parts<T, E: ToString>(
    parts: &[&[u8]],
    mut decode: impl FnMut(&mut BytesMut) -> Result<Option<T>, E>,
) -> (Vec<T>, Option<String>) {
    let (mut buffer, mut items) = (BytesMut::new(), Vec::new());
    for part in parts {
        buffer.extend_from_slice(part);
        while let Some(item) = decode(&mut buffer).transpose() {
            match item {
                Ok(item) => items.push(item),
                Err(error) => return (items, Some(error.to_string())),
            }
        }
    }
    (items, None)
}

/// Corrects the length and the checksum of an agent's checkpoint, so that everything after these fields is read.
pub fn sealed_checkpoint(bytes: &[u8]) -> Vec<u8> {
    // Magic, version, length and checksum.
    const HEADER: usize = 24;
    let mut sealed = bytes.to_vec();
    if let Some(body) = bytes.get(HEADER..) {
        sealed[12..20].copy_from_slice(&(body.len() as u64).to_le_bytes());
        sealed[20..24].copy_from_slice(&crc32fast::hash(body).to_le_bytes());
    }
    sealed
}
