//! Text files as Windows writes them.

use std::io;
use std::path::Path;

use encoding_rs::{Encoding, UTF_8};

use super::{FileContent, Secret, SecretFile};

/// Reads a file with a password, a key or certificates.
///
/// Editors and shells of Windows write a byte order mark or UTF-16, which would become a part of the password. This
/// function returns the same text as plain UTF-8, and any other content unchanged.
///
/// # Errors
/// The error of the operating system.
pub fn read_text_file(path: &Path) -> io::Result<Vec<u8>> {
    std::fs::read(path).map(plain)
}

/// Like [`read_text_file`], for a file of at most `bytes_max`.
///
/// # Errors
/// What is wrong with the file. The text follows the file's name.
pub fn read_small_text_file(path: &Path, bytes_max: u64) -> FileContent {
    let unreadable = |error: io::Error| format!("can't be read: {error}");
    let size = std::fs::metadata(path).map_err(unreadable)?.len();
    if size > bytes_max {
        return Err(format!("has {size} bytes, but at most {bytes_max} are allowed"));
    }
    read_text_file(path).map_err(unreadable)
}

/// Reads the key or token that a command sends to another program; empty if the file has none.
///
/// # Errors
/// The error of the operating system, or that of [`Secret::first_to_send`].
pub fn read_secret_to_send(path: &Path) -> io::Result<String> {
    let content = read_text_file(path)?;
    let secret = Secret::first_to_send(&content).map_err(|problem| io::Error::other(format!("it {problem}")))?;
    Ok(String::from_utf8_lossy(secret.unwrap_or_default()).into_owned())
}

/// Reads the token or tenant's key that a command sends to Cairn's processes: the first secret that admits clients.
///
/// # Errors
/// The error of the operating system, or the numbers of the lines if all are invalid.
pub fn read_valid_secret(path: &Path) -> io::Result<Option<String>> {
    let file = SecretFile::parse(&read_text_file(path)?);
    match file.secrets.first() {
        Some(token) => Ok(Some(String::from_utf8_lossy(token.value()).into_owned())),
        None if file.has_invalid_lines() => Err(io::Error::other(file.lack())),
        None => Ok(None),
    }
}

/// Removes a byte order mark, and converts UTF-16 to UTF-8. Other content is unchanged. `None` for invalid UTF-16.
#[must_use]
pub fn without_byte_order_mark(content: &[u8]) -> Option<Vec<u8>> {
    let (encoding, mark_bytes) = Encoding::for_bom(content).unwrap_or((UTF_8, 0));
    let text = &content[mark_bytes..];
    if encoding == UTF_8 {
        return Some(text.to_vec());
    }

    // A tool that doesn't know UTF-16 may have appended a line break of one byte.
    let whole_units = &text[..text.len() / 2 * 2];
    let decoded = encoding.decode_without_bom_handling_and_without_replacement(whole_units)?;
    Some(decoded.into_owned().into_bytes())
}

fn plain(content: Vec<u8>) -> Vec<u8> {
    without_byte_order_mark(&content).unwrap_or(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_of_windows_become_plain_text() {
        let written = "0123456789abcdef\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| -> Vec<u8> {
            format!("\u{feff}{written}").encode_utf16().flat_map(unit).collect()
        };
        for content in [
            written.as_bytes().to_vec(),
            format!("\u{feff}{written}").into_bytes(),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
            [utf16(u16::to_le_bytes), b"\n".to_vec()].concat(),
        ] {
            assert_eq!(plain(content), written.as_bytes());
        }
        for other in [&b""[..], b"\xff", b"\xff\xfe\x00\xd8", b"gr\xfcn"] {
            assert_eq!(plain(other.to_vec()), other);
        }
    }
}
