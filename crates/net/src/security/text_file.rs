//! Text files as Windows writes them.

use std::io;
use std::path::Path;

use super::{Caller, FileContent, Secret, SecretFile};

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
/// The error of the operating system.
pub fn read_secret_to_send(path: &Path) -> io::Result<String> {
    let content = read_text_file(path)?;
    Ok(String::from_utf8_lossy(Secret::to_send(&content).unwrap_or_default()).into_owned())
}

/// Reads the token that a command sends to Cairn's processes: the first line with a token of `caller`.
///
/// # Errors
/// The error of the operating system, or the numbers of the lines if all are in doubt.
pub fn read_token_to_send(caller: Caller, path: &Path) -> io::Result<Option<String>> {
    let file = SecretFile::parse(&read_text_file(path)?, caller.setting());
    match (file.secrets.first(), file.doubt()) {
        (Some(token), _) => Ok(Some(String::from_utf8_lossy(token.line()).into_owned())),
        (None, Some(doubt)) => Err(io::Error::new(io::ErrorKind::InvalidData, doubt)),
        (None, None) => Ok(None),
    }
}

fn plain(content: Vec<u8>) -> Vec<u8> {
    let decoded = |unit: fn([u8; 2]) -> u16| {
        let pairs = content.chunks_exact(2).skip(1);
        let units: Vec<u16> = pairs.map(|pair| unit([pair[0], pair[1]])).collect();
        String::from_utf16(&units).map(String::into_bytes).ok()
    };
    let text = match &content[..] {
        [0xff, 0xfe, ..] => decoded(u16::from_le_bytes),
        [0xfe, 0xff, ..] => decoded(u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, text @ ..] => Some(text.to_vec()),
        _ => None,
    };
    text.unwrap_or(content)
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
        ] {
            assert_eq!(plain(content), written.as_bytes());
        }
        for other in [&b""[..], b"\xff", b"\xff\xfe\x00\xd8", b"gr\xfcn"] {
            assert_eq!(plain(other.to_vec()), other);
        }
    }
}
