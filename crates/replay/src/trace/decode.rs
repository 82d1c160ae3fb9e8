//! Converts text to UTF-8: removes a byte order mark, and decodes UTF-16.

use std::io::{BufRead, BufReader, Read};

use super::unpack::Content;

/// Size of the buffer behind a decoder.
const BUFFER: usize = 1 << 16;

/// Reads a UTF-16 code unit from two bytes.
type CodeUnit = fn([u8; 2]) -> u16;

/// Returns the text as UTF-8. UTF-16 is recognised by the byte order mark, or by the zero bytes of Latin letters.
pub(super) fn utf8(mut input: Content<'_>) -> std::io::Result<Content<'_>> {
    let (skip, unit): (usize, Option<CodeUnit>) = match input.fill_buf()? {
        [0xef, 0xbb, 0xbf, ..] => (3, None),
        [0xff, 0xfe, ..] => (2, Some(u16::from_le_bytes)),
        [0xfe, 0xff, ..] => (2, Some(u16::from_be_bytes)),
        [first, 0, second, 0, ..] if *first > 0 && *second > 0 => (0, Some(u16::from_le_bytes)),
        [0, first, 0, second, ..] if *first > 0 && *second > 0 => (0, Some(u16::from_be_bytes)),
        _ => (0, None),
    };
    input.consume(skip);
    let Some(unit) = unit else { return Ok(input) };
    let decoder = Utf16 {
        input,
        unit,
        high: None,
        text: Vec::new(),
        read: 0,
    };
    Ok(Box::new(BufReader::with_capacity(BUFFER, decoder)))
}

/// Decodes UTF-16; invalid code units become U+FFFD.
struct Utf16<'a> {
    input: Content<'a>,
    unit: fn([u8; 2]) -> u16,
    /// First half of a surrogate pair.
    high: Option<u16>,
    /// Decoded text, and the number of bytes already returned.
    text: Vec<u8>,
    read: usize,
}

impl Utf16<'_> {
    /// Decodes the next part of the input into `self.text`, which stays empty at the end.
    fn fill(&mut self) -> std::io::Result<()> {
        self.text.clear();
        self.read = 0;
        let mut units: Vec<u16> = self.high.take().into_iter().collect();
        let mut bytes = [0u8; 8_192];
        let mut length = 0;
        while length < bytes.len() {
            match self.input.read(&mut bytes[length..])? {
                0 => break,
                count => length += count,
            }
        }
        let at_end = length < bytes.len();
        units.extend(
            bytes[..length]
                .chunks_exact(2)
                .map(|pair| (self.unit)([pair[0], pair[1]])),
        );
        if !at_end && units.last().is_some_and(|unit| (0xd800..0xdc00).contains(unit)) {
            self.high = units.pop();
        }
        let mut buffer = [0u8; 4];
        for letter in char::decode_utf16(units) {
            let letter = letter.unwrap_or(char::REPLACEMENT_CHARACTER);
            self.text.extend_from_slice(letter.encode_utf8(&mut buffer).as_bytes());
        }
        Ok(())
    }
}

impl Read for Utf16<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        if self.read == self.text.len() {
            self.fill()?;
        }
        let count = buffer.len().min(self.text.len() - self.read);
        buffer[..count].copy_from_slice(&self.text[self.read..self.read + count]);
        self.read += count;
        Ok(count)
    }
}
