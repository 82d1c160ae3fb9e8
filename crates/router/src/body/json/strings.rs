//! Reads the text of JSON strings in blocks, with vector instructions. Source code has an escape in each line, so a search that
//! stops at each escape takes several times as long.

use wide::u8x16;

/// Bytes in a block: one for each bit of a mask.
const BLOCK: usize = 64;
/// The bits at odd positions.
const ODD: u64 = 0xaaaa_aaaa_aaaa_aaaa;

/// The start of a string's text that needs no further check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Run {
    pub bytes: usize,
    pub has_escapes: bool,
}

/// The bytes of a block by kind, as one bit for each byte.
#[derive(Default)]
struct Masks {
    backslashes: u64,
    /// Quotes and control characters.
    ends: u64,
    /// The second bytes of the usual escapes.
    usual: u64,
}

/// The text before the closing quote, a control character, or an escape other than `\n`, `\t`, `\"` and `\\`.
#[inline]
pub(super) fn usual_run(text: &[u8]) -> Run {
    let mut bytes = 0;
    let mut all_backslashes = 0;
    // 1 if the last block has ended inside an escape.
    let mut open = 0;
    loop {
        let rest = &text[bytes..];
        let masks = match rest.first_chunk() {
            Some(block) => Masks::of(block),
            None => Masks::of_end(rest),
        };

        // The subtraction of simdjson (arXiv:1902.08318) marks each backslash that begins an escape, and the byte after it.
        let starts = masks.backslashes & !open;
        let pairs = ((starts << 1) | ODD).wrapping_sub(starts) ^ ODD;
        let escaped = pairs ^ (masks.backslashes | open);
        let stops = (masks.ends & !escaped) | (escaped & !masks.usual);
        if stops != 0 {
            let at = stops.trailing_zeros();
            return Run {
                bytes: bytes + at as usize - (escaped >> at & 1) as usize,
                has_escapes: all_backslashes != 0 || masks.backslashes.trailing_zeros() < at,
            };
        }
        open = (pairs & masks.backslashes) >> (BLOCK - 1);
        all_backslashes |= masks.backslashes;
        bytes += BLOCK;
    }
}

/// At least the number of values in the JSON text that a string contains. The string may have its escapes.
pub(crate) fn inner_values_max(string: &[u8]) -> usize {
    // `[` and `{` differ in one bit. Sums of bytes compile to vector instructions.
    let add = |sum: u8, byte: &u8| sum.wrapping_add(u8::from(*byte == b',') | u8::from(*byte | 0x20 == b'{'));
    let chunks = string.chunks(usize::from(u8::MAX));
    let separators: usize = chunks.map(|chunk| usize::from(chunk.iter().fold(0, add))).sum();
    let escapes = memchr::memchr_iter(b'u', string).filter(|at| string[..*at].ends_with(b"\\"));
    1 + separators + escapes.filter(|at| string[*at..].starts_with(b"u00")).count()
}

impl Masks {
    #[inline(always)]
    fn of(block: &[u8; BLOCK]) -> Self {
        let mut masks = Self::default();
        for (bytes, shift) in block.as_chunks::<16>().0.iter().zip([0, 16, 32, 48]) {
            let bytes = u8x16::from(*bytes);
            let is = |byte: u8| bytes.simd_eq(u8x16::splat(byte));
            let bits = |found: u8x16| u64::from(found.to_bitmask()) << shift;
            let controls = bytes.min(u8x16::splat(0x1f)).simd_eq(bytes);
            masks.backslashes |= bits(is(b'\\'));
            masks.ends |= bits(is(b'"') | controls);
            masks.usual |= bits(is(b'n') | is(b't') | is(b'"') | is(b'\\'));
        }
        masks
    }

    /// Pads the end of the text with zeros, which end a run.
    #[inline(never)]
    fn of_end(end: &[u8]) -> Self {
        let mut block = [0; BLOCK];
        block[..end.len()].copy_from_slice(end);
        Self::of(&block)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn run_by_bytes(text: &[u8]) -> usize {
        let mut at = 0;
        loop {
            at += match text[at..] {
                [b'\\', b'n' | b't' | b'"' | b'\\', ..] => 2,
                [] | [b'\\' | b'"' | ..0x20, ..] => return at,
                [_, ..] => 1,
            };
        }
    }

    #[test]
    fn run_ends_where_a_reader_of_single_bytes_stops() {
        let usual: [&[u8]; 9] = [
            b"a",
            b"n",
            b" ",
            b"\x7f",
            b"\xe2\x82\xac",
            b"\\n",
            b"\\t",
            b"\\\\",
            b"\\\"",
        ];
        let stops: [&[u8]; 8] = [b"", b"\"", b"\\", b"\\u", b"\\r", b"\x1f", b"\0", b"\\\n"];
        let mut random = SmallRng::seed_from_u64(1);
        for _ in 0..10_000 {
            let mut text = Vec::new();
            for _ in 0..random.random_range(1..3) {
                let kinds = random.random_range(1..=usual.len());
                for _ in 0..random.random_range(0..100) {
                    text.extend(usual[random.random_range(0..kinds)]);
                }
                text.extend(stops[random.random_range(0..stops.len())]);
            }
            let (run, bytes) = (usual_run(&text), run_by_bytes(&text));
            assert_eq!(run.bytes, bytes, "{}", text.escape_ascii());
            // The escape that ends a run may count for it.
            assert!(run.has_escapes || !text[..bytes].contains(&b'\\'));
            assert!(!run.has_escapes || text[..text.len().min(bytes + 1)].contains(&b'\\'));
        }
    }

    #[test]
    fn inner_values_are_counted_also_behind_escapes() {
        assert_eq!(inner_values_max(br#"{\"a\":[[0],[1]]}"#), 6);
        assert_eq!(inner_values_max(br"\u005b0\u002c0]"), 3);
        assert_eq!(inner_values_max(&[b','; 1_000]), 1_001);
    }
}
