//! Files with API keys.

use std::path::Path;

use cairn_net::security::read_small_text_file;

/// Largest key file in bytes.
const KEY_BYTES_MAX: u64 = 64 << 10;

/// Reads a file with keys.
///
/// # Errors
/// What is wrong with the file and what to do.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, String> {
    read_small_text_file(path, KEY_BYTES_MAX)
}
