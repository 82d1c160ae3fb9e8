//! Keeps the order of use in the directory, for the next agent that sweeps it. The ages of files don't show which prompts were hot.
//!
//! The file has a line with its version, and then the keys of the chunks from the least recently used one, as little-endian numbers.

use std::collections::HashMap;
use std::io;

use super::root::Handle;

const NAME: &str = ".cairn-order";
const HEAD: &[u8] = b"cairn order 1\n";
/// More than the keys of the most files that an agent knows.
const BYTES_MAX: u64 = 128 << 20;

pub(super) fn write(root: &Handle, keys: &[u64]) -> io::Result<()> {
    let mut bytes = HEAD.to_vec();
    bytes.extend(keys.iter().flat_map(|key| key.to_le_bytes()));
    root.replace(NAME, &bytes)
}

/// The position of each key.
pub(super) fn read(root: &Handle) -> io::Result<HashMap<u64, usize>> {
    let bytes = root.read(NAME, BYTES_MAX)?;
    let keys = bytes
        .strip_prefix(HEAD)
        .ok_or_else(|| io::Error::other("its version is unknown"))?;
    let (keys, _) = keys.as_chunks();
    Ok(keys.iter().map(|key| u64::from_le_bytes(*key)).zip(0..).collect())
}
