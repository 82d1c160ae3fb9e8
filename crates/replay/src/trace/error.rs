//! Errors of reading a trace, the size limits, and parsing of single values.

use serde::Deserialize;
use serde_json::Value;

use super::Row;
use cairn_fleet::engine_model::Micros;

/// Largest trace that is read, in uncompressed bytes; this is enough for a few million requests.
pub const READ_BYTES_MAX: u64 = 8 << 30;
/// Longest line, row or JSON object in bytes. Longer records come from damaged files, such as a quote that isn't
/// closed.
pub(super) const RECORD_BYTES_MAX: usize = 256 << 20;
/// Longest accepted prompt or output in tokens.
pub(super) const LENGTH_MAX: u64 = 1 << 24;
/// Longest trace. A replay simulates the time between requests too, and longer traces have wrong times.
pub(super) const DURATION_MAX: Micros = Micros(1_500 * DAY_US);
/// Duration above which a note asks to check the times.
pub(super) const DURATION_USUAL_MAX: Micros = Micros(400 * DAY_US);
const DAY_US: u64 = 86_400_000_000;

/// Why a trace can't be read.
#[derive(Debug, thiserror::Error)]
pub enum TraceError {
    /// Reading failed.
    #[error("{}reading failed: {source}", place(*line))]
    Read {
        /// Number of the line from 1; 0 if unknown.
        line: usize,
        /// Why.
        source: std::io::Error,
    },
    /// A field is missing or invalid.
    #[error("{}{field} {problem}", place(*line))]
    Line {
        /// Line number from 1; 0 if the problem concerns the whole file.
        line: usize,
        /// Name of the field.
        field: &'static str,
        /// The fault, and the valid values.
        problem: String,
    },
    /// A file in the archive can't be read.
    #[error("{member}: {source}")]
    Member {
        /// Name of that file.
        member: String,
        /// Why.
        source: Box<TraceError>,
    },
    /// A file is in none of the known formats.
    #[error(transparent)]
    Format(Box<TraceError>),
    /// The requests arrive over a longer time than any log covers.
    #[error(
        "the requests arrive over {days:.0} days, with {gap:.0} days between request {before} and the next one in order of time; correct wrong times, or their unit with --time-unit (the limit is {limit} days)"
    )]
    Duration {
        /// Time between the first and the last request.
        days: f64,
        /// The longest time without a request.
        gap: f64,
        /// Number of the preceding request, in order of time.
        before: usize,
        /// Longest accepted duration in days.
        limit: u64,
    },
    /// The file holds no requests.
    #[error("the trace has no requests")]
    Empty,
}

fn place(line: usize) -> String {
    match line {
        0 => String::new(),
        line => format!("line {line}: "),
    }
}

/// Rejects requests, ordered by time, that arrive over more than [`DURATION_MAX`].
pub(super) fn check_duration(rows: &[Row]) -> Result<(), TraceError> {
    let last = rows.last().map_or(Micros(0), |row| row.at);
    if last <= DURATION_MAX {
        return Ok(());
    }
    let gaps = rows.windows(2).map(|pair| pair[1].at.0 - pair[0].at.0);
    let (before, gap) = gaps.enumerate().max_by_key(|(_, gap)| *gap).unwrap_or_default();
    let days = |micros: u64| micros as f64 / DAY_US as f64;
    Err(TraceError::Duration {
        days: days(last.0),
        gap: days(gap),
        before: before + 1,
        limit: DURATION_MAX.0 / DAY_US,
    })
}

pub(super) fn invalid(line: usize, field: &'static str, problem: impl Into<String>) -> TraceError {
    TraceError::Line {
        line,
        field,
        problem: problem.into(),
    }
}

/// Parses a record as JSON.
pub(super) fn json<'a, T: Deserialize<'a>>(line: usize, text: &'a str) -> Result<T, TraceError> {
    serde_json::from_str(text).map_err(|error| invalid(line, "the line", format!("is not valid JSON: {error}")))
}

/// Returns a field of a line as a number of tokens.
pub(super) fn length(line: usize, field: &'static str, value: Option<&Value>) -> Result<u32, TraceError> {
    let value = value.ok_or_else(|| invalid(line, field, "is missing"))?;
    match value.as_u64() {
        Some(length) if length <= LENGTH_MAX => Ok(length as u32),
        _ => Err(invalid(
            line,
            field,
            format!("is {value}; it has to be a whole number from 0 to {LENGTH_MAX}"),
        )),
    }
}
