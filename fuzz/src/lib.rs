//! What the fuzz targets share: a limit on memory, and the division of an input into parts.

pub use cairn_testkit::heap::within;

/// Memory in bytes that each parser may need for an input of this size. The factor covers values of one byte, such as an
/// element of a list, that become a structure.
pub fn memory_for(input: &[u8]) -> usize {
    (1 << 20) + 200 * input.len()
}

/// Splits off the first byte, which selects a variant of the test.
pub fn choice(input: &[u8]) -> (usize, &[u8]) {
    match input {
        [first, rest @ ..] => (usize::from(*first), rest),
        [] => (0, input),
    }
}

/// Divides an input into parts of equal size, as a connection may. The first byte gives the size.
pub fn parts(input: &[u8]) -> (Vec<&[u8]>, &[u8]) {
    let (size, rest) = choice(input);
    (rest.chunks(size + 1).collect(), rest)
}
