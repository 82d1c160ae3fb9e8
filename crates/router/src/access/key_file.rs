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

/// Reads a tenant's `secret_file`. The whole content is the secret, which may be binary. Nobody sends the secret, and another
/// one would cost the cache.
pub(crate) fn secret_in(content: &[u8]) -> Result<Vec<u8>, String> {
    match content.trim_ascii() {
        [] => Err("is empty; write the secret into it".into()),
        secret => Ok(secret.to_vec()),
    }
}
