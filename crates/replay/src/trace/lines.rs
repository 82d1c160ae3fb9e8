//! Reads the lines of a server log.

use std::borrow::Cow;
use std::io::{BufRead, Read};

use super::error::{RECORD_BYTES_MAX, TraceError, invalid};
use super::unpack::Content;

/// The lines of a text.
pub(super) struct Lines<'a> {
    input: Content<'a>,
    /// The last byte of a line: a line feed, or a carriage return if the file has no line feeds.
    end: u8,
    line: usize,
    bytes: Vec<u8>,
}

impl<'a> Lines<'a> {
    pub(super) fn new(mut input: Content<'a>) -> Self {
        // A failure appears again with the first line.
        let start = input.fill_buf().unwrap_or_default();
        let has_only_returns = start.contains(&b'\r') && !start.contains(&b'\n');
        Self {
            end: if has_only_returns { b'\r' } else { b'\n' },
            input,
            line: 0,
            bytes: Vec::new(),
        }
    }

    /// Returns the next line with the line number.
    pub(super) fn next(&mut self) -> Result<Option<(usize, Cow<'_, str>)>, TraceError> {
        self.bytes.clear();
        self.line += 1;
        let line = self.line;
        let mut part = (&mut self.input).take(RECORD_BYTES_MAX as u64);
        let count = part
            .read_until(self.end, &mut self.bytes)
            .map_err(|source| TraceError::Read { line, source })?;
        if count == RECORD_BYTES_MAX {
            let problem = format!("is longer than {} MiB", RECORD_BYTES_MAX >> 20);
            return Err(invalid(line, "the line", problem));
        }
        Ok((count > 0).then(|| (line, String::from_utf8_lossy(&self.bytes))))
    }
}
