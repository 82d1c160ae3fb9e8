//! Hashes of texts, and of sequences of hashes. None resists attacks: a client can only confuse the causes of its own tenant.

pub(crate) use xxhash_rust::xxh3::xxh3_64 as hash;

/// Bytes at each end of a text that tell it from others.
const END_BYTES: usize = 64;

/// The hash of a sequence that ends with `next`.
#[inline]
pub(crate) fn join(before: u64, next: u64) -> u64 {
    cairn_numbers::mix(before.rotate_left(23) ^ next)
}

/// A hash of the length and of `bytes` at each end. Covers all of a text of up to twice that length.
#[inline]
pub(crate) fn hash_ends(text: &[u8], bytes: usize) -> u64 {
    if text.len() <= 2 * bytes {
        return hash(text);
    }
    let start = hash(&text[..bytes]).wrapping_add(text.len() as u64);
    join(start, hash(&text[text.len() - bytes..]))
}

/// Recognizes a text in constant time.
#[inline]
pub(crate) fn identity(text: &[u8]) -> u64 {
    hash_ends(text, END_BYTES)
}
