//! Files with API keys.

use std::path::Path;

use cairn_net::security::read_text_file;

/// Largest key file in bytes.
const KEY_BYTES_MAX: u64 = 64 << 10;

/// Reads a file with keys.
///
/// # Errors
/// What is wrong with the file and what to do.
pub(crate) fn read(path: &Path) -> Result<Vec<u8>, String> {
    let unreadable = |error: std::io::Error| format!("can't be read: {error}");
    let size = std::fs::metadata(path).map_err(unreadable)?.len();
    if size > KEY_BYTES_MAX {
        return Err(format!("has {size} bytes; a key file may have at most {KEY_BYTES_MAX}"));
    }
    read_text_file(path).map_err(unreadable)
}
