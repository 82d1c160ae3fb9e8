//! Converts text to UTF-8: removes a byte order mark, and decodes UTF-16.

use std::io::{self, BufRead, BufReader};

use encoding_rs_io::DecodeReaderBytes;

use super::unpack::Content;

/// Size of the buffer behind a decoder.
const BUFFER: usize = 1 << 16;

/// Returns the text as UTF-8. UTF-16 is recognised by its byte order mark, and its invalid code units become U+FFFD.
pub(super) fn utf8(mut input: Content<'_>) -> io::Result<Content<'_>> {
    match input.fill_buf()? {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => {
            return Ok(Box::new(BufReader::with_capacity(
                BUFFER,
                DecodeReaderBytes::new(input),
            )));
        }
        // The decoder's first read would have too few bytes to recognise the format.
        [0xef, 0xbb, 0xbf, ..] => input.consume(3),
        [b' '..=b'~', 0, b' '..=b'~', 0, b' '..=b'~', 0, ..] | [0, b' '..=b'~', 0, b' '..=b'~', 0, b' '..=b'~', ..] => {
            return Err(io::Error::other(
                "it is UTF-16 without a byte order mark; save it as UTF-8",
            ));
        }
        _ => {}
    }
    Ok(input)
}
