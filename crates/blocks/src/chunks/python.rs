//! The `hash` function of 64-bit CPython, for texts, numbers and tuples.

use std::hash::Hasher as _;

use siphasher::sip::SipHasher13;

use crate::Token;

/// Python's `hash(text)` of an ASCII text in a process with this `PYTHONHASHSEED`.
///
/// The key of SipHash-1-3 comes from a linear congruential generator (`Python/bootstrap_hash.c`).
pub(super) fn str_hash(text: &str, seed: u32) -> i64 {
    let mut key = [0; 16];
    if seed != 0 {
        let mut state = seed;
        for byte in &mut key {
            state = state.wrapping_mul(214_013).wrapping_add(2_531_011);
            *byte = (state >> 16) as u8;
        }
    }
    let mut hasher = SipHasher13::new_with_key(&key);
    hasher.write(text.as_bytes());
    valid(hasher.finish())
}

/// Python's `hash((prefix, tokens, ()))`, where `tokens` is a tuple.
pub(super) fn chunk_hash(prefix: i64, tokens: &[Token]) -> i64 {
    let lanes = [int_hash(prefix), tokens_hash(tokens), tuple_hash([], 0)];
    tuple_hash(lanes.map(i64::cast_unsigned), lanes.len())
}

/// The numbers `prefix` for which [`chunk_hash`] of these tokens is `hash`. There are at most five.
///
/// Each step of a tuple's hash can be undone.
pub(super) fn prefixes(hash: i64, tokens: &[Token]) -> impl Iterator<Item = i64> {
    const PRIME_1_INVERSE: u64 = inverse(PRIME_1);
    let undo = |mixed: u64| mixed.wrapping_mul(PRIME_1_INVERSE).rotate_right(31);
    let without = |mixed: u64, lane: i64| undo(mixed).wrapping_sub(lane.cast_unsigned().wrapping_mul(PRIME_2));
    let mixed = hash.cast_unsigned().wrapping_sub(3 ^ TUPLE_END);
    let mixed = without(mixed, tuple_hash([], 0));
    let mixed = without(mixed, tokens_hash(tokens));
    let lane = undo(mixed).wrapping_sub(PRIME_5).wrapping_mul(inverse(PRIME_2));
    // Several numbers have the same remainder.
    let (rest, step) = (lane.cast_signed(), MODULUS.cast_signed());
    let is_rest = rest.unsigned_abs() < MODULUS;
    (0..5).filter_map(move |n| {
        let more = if rest < 0 { -n * step } else { n * step };
        rest.checked_add(more).filter(|_| is_rest)
    })
}

/// The factor that undoes a multiplication with an odd number.
const fn inverse(odd: u64) -> u64 {
    // Each step doubles the number of correct bits, which is 3 at first.
    let (mut inverse, mut step) = (odd, 0);
    while step < 5 {
        inverse = inverse.wrapping_mul(2u64.wrapping_sub(odd.wrapping_mul(inverse)));
        step += 1;
    }
    inverse
}

/// `hash` of a tuple of tokens. Tokens are below the modulus, so each token is its own hash.
fn tokens_hash(tokens: &[Token]) -> i64 {
    tuple_hash(tokens.iter().map(|&token| u64::from(token)), tokens.len())
}

const MODULUS: u64 = (1 << 61) - 1;

/// `hash` of a number: the remainder modulo 2^61 - 1, with the number's sign.
fn int_hash(number: i64) -> i64 {
    let rest = (number.unsigned_abs() % MODULUS).cast_signed();
    valid((if number < 0 { -rest } else { rest }).cast_unsigned())
}

const PRIME_1: u64 = 11_400_714_785_074_694_791;
const PRIME_2: u64 = 14_029_467_366_897_019_727;
const PRIME_5: u64 = 2_870_177_450_012_600_261;
const TUPLE_END: u64 = PRIME_5 ^ 3_527_539;

/// `hash` of a tuple, from the hashes of its items: a variant of xxHash (`Objects/tupleobject.c`).
fn tuple_hash(lanes: impl IntoIterator<Item = u64>, length: usize) -> i64 {
    let mixed = lanes.into_iter().fold(PRIME_5, |mixed, lane| {
        let mixed = mixed.wrapping_add(lane.wrapping_mul(PRIME_2));
        mixed.rotate_left(31).wrapping_mul(PRIME_1)
    });
    match mixed.wrapping_add(length as u64 ^ TUPLE_END) {
        u64::MAX => 1_546_275_796,
        hash => hash.cast_signed(),
    }
}

/// CPython reserves -1 for errors, and returns -2 instead.
fn valid(hash: u64) -> i64 {
    match hash.cast_signed() {
        -1 => -2,
        hash => hash,
    }
}
