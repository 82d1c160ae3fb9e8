//! Code that the fuzz targets share: a limit on memory, and the division of an input into parts.

pub use cairn_testkit::heap::{memory_for, within};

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
