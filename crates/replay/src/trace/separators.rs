//! Decides whether a file's `1,234` and `1.234` have thousands separators or decimals.
//!
//! Such counts are read as thousands at first. The file must then prove that: one of them would be no whole number otherwise, and
//! another count has no decimals.

use super::error::{TraceError, invalid};
use super::number;

/// The forms of a file's numbers of tokens.
#[derive(Default)]
pub(super) struct Separators {
    /// The counts with one comma, and those with one point, before three digits.
    doubtful: [Option<Doubtful>; 2],
    has_plain_count: bool,
}

struct Doubtful {
    /// The first such count.
    line: usize,
    text: String,
    /// Whether one of these counts ends in other digits than 000.
    has_fraction: bool,
}

impl Separators {
    /// Parses a number of tokens that the trace uses.
    pub(super) fn count(&mut self, line: usize, text: &str) -> Result<u32, String> {
        let count = number::count(text)?;
        let text = text.trim();
        self.has_plain_count |= text.bytes().all(|byte| byte.is_ascii_digit());
        if number::has_two_readings(text) {
            let first = || Doubtful {
                line,
                text: text.to_owned(),
                has_fraction: false,
            };
            let doubtful = self.doubtful[usize::from(text.contains('.'))].get_or_insert_with(first);
            doubtful.has_fraction |= !text.ends_with("000");
        }
        Ok(count)
    }

    /// Notes a count without separators that the caller has parsed.
    pub(super) fn add_plain_count(&mut self) {
        self.has_plain_count = true;
    }

    /// Like [`Separators::count`] for a value of JSON, whose numbers never have separators.
    pub(super) fn count_of(&mut self, line: usize, value: &serde_json::Value) -> Result<u32, String> {
        match value.as_str() {
            Some(text) => self.count(line, text),
            None if value.as_f64().is_some_and(|number| number.fract() != 0.0) => {
                Err(number::not_whole(&value.to_string()))
            }
            None => self.count(line, &value.to_string()),
        }
    }

    /// The note about counts that were read as thousands, or the error if the file leaves that open.
    pub(super) fn finish(&self) -> Result<Option<String>, TraceError> {
        let mut all = self.doubtful.iter().flatten();
        let Some(first) = all.next() else { return Ok(None) };
        let Doubtful { line, text, .. } = first;
        if first.has_fraction && self.has_plain_count && all.next().is_none() {
            return Ok(Some(format!(
                "numbers of tokens such as {text} (line {line}) are read with a thousands separator"
            )));
        }
        Err(invalid(*line, "a number of tokens", number::two_readings(text)))
    }
}
