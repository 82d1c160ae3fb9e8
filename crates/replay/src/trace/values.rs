//! Splits a stream of JSON into records: one object a line, objects over several lines, or the elements of an array.

use std::io::BufRead;

use super::error::{RECORD_BYTES_MAX, TraceError, invalid};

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

    /// Returns the next object with the number of the first line.
    pub(super) fn next(&mut self) -> Result<Option<(usize, &str)>, TraceError> {
        self.record.clear();
        if !self.skip_to_object()? {
            return Ok(None);
        }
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
            Ok(text) => Ok(Some((line, text))),
            Err(_) => Err(invalid(line, "the record", "isn't UTF-8 text; save the file as UTF-8")),
        }
    }

    /// Moves to the next opening brace. Returns `false` at the end.
    fn skip_to_object(&mut self) -> Result<bool, TraceError> {
        loop {
            let line = self.line;
            let part = self
                .input
                .fill_buf()
                .map_err(|source| TraceError::Read { line, source })?;
            if part.is_empty() {
                return Ok(false);
            }
            let between = |byte: &u8| byte.is_ascii_whitespace() || matches!(byte, b',' | b'[' | b']');
            let skipped = part.iter().position(|byte| !between(byte)).unwrap_or(part.len());
            self.line += memchr::memchr_iter(b'\n', &part[..skipped]).count();
            if let Some(found) = part.get(skipped) {
                if *found == b'{' {
                    self.input.consume(skipped);
                    return Ok(true);
                }
                let rest = &part[skipped..part.len().min(skipped + 30)];
                let shown = String::from_utf8_lossy(rest)
                    .lines()
                    .next()
                    .unwrap_or_default()
                    .to_owned();
                return Err(invalid(
                    self.line,
                    "the line",
                    format!("is not a JSON object: {shown:?}"),
                ));
            }
            self.input.consume(skipped);
        }
    }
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
        Ok(_) | Err(_) => invalid(
            line,
            "the record",
            "isn't complete: the file ends inside it; remove it, or copy the whole file again",
        ),
    }
}
