//! Splits a stream of JSON into records: one object a line, objects over several lines, or the elements of an array.

use std::io::BufRead;

use super::error::{RECORD_BYTES_MAX, TraceError, invalid};

/// Most bytes of a key or a word that are kept.
const SCALAR_BYTES_MAX: usize = 256;

/// The objects of a stream that are not inside another object.
pub(super) struct Values<R> {
    input: R,
    /// Line of the next byte, from 1.
    line: usize,
    record: Vec<u8>,
}

impl<R: BufRead> Values<R> {
    pub(super) fn new(input: R) -> Self {
        Self {
            input,
            line: 1,
            record: Vec::new(),
        }
    }

    pub(super) fn line(&self) -> usize {
        self.line
    }

    /// The bytes of the last object, as far as they were read.
    pub(super) fn partial(&self) -> &[u8] {
        &self.record
    }

    /// Returns the object that begins here, with the number of its first line.
    pub(super) fn object(&mut self) -> Result<(usize, &str), TraceError> {
        self.record.clear();
        let line = self.line;
        let (mut depth, mut in_string, mut escaped) = (0u32, false, false);
        let mut has_nan = false;
        loop {
            let part = self
                .input
                .fill_buf()
                .map_err(|source| TraceError::Read { line, source })?;
            if part.is_empty() {
                return Err(unfinished(line, &without_nan(&self.record)));
            }
            let mut end = None;
            for (at, byte) in part.iter().enumerate() {
                if in_string {
                    match byte {
                        _ if escaped => escaped = false,
                        b'\\' => escaped = true,
                        b'"' => in_string = false,
                        _ => {}
                    }
                    continue;
                }
                match byte {
                    b'"' => in_string = true,
                    b'N' | b'I' => has_nan = true,
                    b'{' | b'[' => depth += 1,
                    b'}' | b']' => {
                        depth -= 1;
                        if depth == 0 {
                            end = Some(at + 1);
                            break;
                        }
                    }
                    _ => {}
                }
            }
            let taken = end.unwrap_or(part.len());
            self.line += memchr::memchr_iter(b'\n', &part[..taken]).count();
            self.record.extend_from_slice(&part[..taken]);
            self.input.consume(taken);
            if end.is_some() {
                break;
            }
            if self.record.len() > RECORD_BYTES_MAX {
                let problem = format!("is longer than {} MiB", RECORD_BYTES_MAX >> 20);
                return Err(invalid(line, "the record", problem));
            }
        }
        if has_nan {
            self.record = without_nan(&self.record);
        }
        match std::str::from_utf8(&self.record) {
            Ok(text) => Ok((line, text)),
            Err(_) => Err(invalid(line, "the record", "isn't UTF-8 text; save the file as UTF-8")),
        }
    }

    /// Moves to the next bracket, key or value, and returns its first byte; `None` at the end.
    pub(super) fn peek(&mut self) -> Result<Option<u8>, TraceError> {
        self.skip_while(is_between)
    }

    /// Moves past the bracket that [`Values::peek`] has returned.
    pub(super) fn skip_bracket(&mut self) {
        self.input.consume(1);
    }

    /// Moves past a string, a number or a word, and returns its start.
    pub(super) fn scalar(&mut self) -> Result<String, TraceError> {
        let mut start = Vec::new();
        let (mut in_string, mut escaped) = (false, false);
        self.skip_while(|byte| {
            let is_part = in_string || !(is_between(byte) || matches!(byte, b'{' | b'}' | b'[' | b']'));
            in_string ^= byte == b'"' && !escaped;
            escaped = byte == b'\\' && !escaped;
            if is_part && start.len() < SCALAR_BYTES_MAX {
                start.push(byte);
            }
            is_part
        })?;
        Ok(serde_json::from_slice(&start).unwrap_or_else(|_| String::from_utf8_lossy(&start).into_owned()))
    }

    /// Moves to the first byte that `is_skipped` rejects, and returns that byte; `None` at the end.
    fn skip_while(&mut self, mut is_skipped: impl FnMut(u8) -> bool) -> Result<Option<u8>, TraceError> {
        loop {
            let line = self.line;
            let part = self
                .input
                .fill_buf()
                .map_err(|source| TraceError::Read { line, source })?;
            let skipped = part.iter().position(|byte| !is_skipped(*byte)).unwrap_or(part.len());
            let found = part.get(skipped).copied();
            self.line += memchr::memchr_iter(b'\n', &part[..skipped]).count();
            self.input.consume(skipped);
            if found.is_some() || skipped == 0 {
                return Ok(found);
            }
        }
    }

    /// Moves to the next object that isn't inside another one. Returns `false` at the end.
    pub(super) fn skip_to_object(&mut self) -> Result<bool, TraceError> {
        let found = self.skip_while(|byte| byte.is_ascii_whitespace() || matches!(byte, b',' | b'[' | b']'))?;
        if found.is_none_or(|byte| byte == b'{') {
            return Ok(found.is_some());
        }
        // The byte that was found is still in the buffer.
        let rest = self.input.fill_buf().unwrap_or_default();
        let rest = String::from_utf8_lossy(&rest[..rest.len().min(30)]);
        let shown = rest.lines().next().unwrap_or_default();
        Err(invalid(
            self.line,
            "the line",
            format!("is not a JSON object: {shown:?}"),
        ))
    }
}

fn is_between(byte: u8) -> bool {
    byte.is_ascii_whitespace() || matches!(byte, b',' | b':')
}

/// JSON with `null` in place of `NaN` and `Infinity`, which Python writes although JSON forbids them.
pub(super) fn without_nan(mut json: &[u8]) -> Vec<u8> {
    const WORDS: [&[u8]; 3] = [b"NaN", b"Infinity", b"-Infinity"];
    let (mut strict, mut in_string, mut escaped) = (Vec::with_capacity(json.len()), false, false);
    while let [byte, rest @ ..] = json {
        if !in_string && let Some(after) = WORDS.iter().find_map(|word| json.strip_prefix(*word)) {
            strict.extend_from_slice(b"null");
            json = after;
            continue;
        }
        in_string ^= *byte == b'"' && !escaped;
        escaped = *byte == b'\\' && !escaped;
        strict.push(*byte);
        json = rest;
    }
    strict
}

/// Why a record has no end: the file was cut off, or a bracket or quote is wrong and the rest of the file was read as part of the record.
fn unfinished(line: usize, record: &[u8]) -> TraceError {
    match serde_json::from_slice::<serde::de::IgnoredAny>(record) {
        Err(error) if !error.is_eof() => invalid(
            line + error.line().saturating_sub(1),
            "the line",
            format!("is not valid JSON: {error}"),
        ),
        Ok(_) | Err(_) => cut_off(line),
    }
}

pub(super) fn cut_off(line: usize) -> TraceError {
    let problem = "isn't complete: the file ends inside it; remove it, or copy the whole file again";
    invalid(line, "the record", problem)
}
