//! The encodings of a JSON body, detected and decoded like Python's `json.loads`.
//!
//! Python decodes with `surrogatepass`, so half of a surrogate pair is a character in every encoding. In UTF-8 such a
//! half has three bytes.

use bytes::Bytes;

use super::json::JsonError;

/// The body in UTF-8, without a byte order mark. A body that is UTF-8 already is neither copied nor checked.
pub(super) fn to_utf8(body: Bytes) -> Result<Bytes, JsonError> {
    // Without a mark, the zero bytes of the first character show the encoding, since that character is ASCII.
    let (mark, width, is_big_endian) = match body[..] {
        [0, 0, 0xfe, 0xff, ..] => (4, 4, true),
        [0xff, 0xfe, 0, 0, ..] => (4, 4, false),
        [0xfe, 0xff, ..] => (2, 2, true),
        [0xff, 0xfe, ..] => (2, 2, false),
        [0xef, 0xbb, 0xbf, ..] => return Ok(body.slice(3..)),
        [0, 0, _, _, ..] => (0, 4, true),
        [0, _, _, _, ..] => (0, 2, true),
        [_, 0, 0, 0, ..] => (0, 4, false),
        [_, 0, _, _, ..] => (0, 2, false),
        _ => return Ok(body),
    };
    let unit = |at: usize| {
        let bytes = body.get(at..at + width)?.iter();
        let append = |unit: u32, byte: &u8| (unit << 8) | u32::from(*byte);
        Some(match is_big_endian {
            true => bytes.fold(0, append),
            false => bytes.rev().fold(0, append),
        })
    };
    let mut text = Vec::with_capacity(body.len() / width);
    let mut at = mark;
    while at < body.len() {
        let invalid = JsonError::Encoding { at, bits: 8 * width };
        let mut code = unit(at).ok_or(invalid.clone())?;
        at += width;
        if width == 2
            && let (0xd800..=0xdbff, Some(low @ 0xdc00..=0xdfff)) = (code, unit(at))
        {
            code = 0x1_0000 + ((code - 0xd800) << 10) + (low - 0xdc00);
            at += width;
        }
        match char::from_u32(code) {
            Some(letter) => text.extend_from_slice(letter.encode_utf8(&mut [0; 4]).as_bytes()),
            None if code <= 0xdfff => {
                text.extend([0xed, 0x80 | ((code >> 6) & 0x3f) as u8, 0x80 | (code & 0x3f) as u8])
            }
            None => return Err(invalid),
        }
    }
    text.shrink_to_fit();
    Ok(text.into())
}

/// Whether an engine might read a body that begins like this as a JSON object, in any encoding.
pub(crate) fn may_be_object(start: &[u8]) -> bool {
    let is_skipped = |byte: &u8| byte.is_ascii_whitespace() || [0, 0xef, 0xbb, 0xbf, 0xfe, 0xff].contains(byte);
    start.iter().find(|byte| !is_skipped(byte)) == Some(&b'{')
}
