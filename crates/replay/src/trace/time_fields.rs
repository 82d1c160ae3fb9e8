//! Judges by the first records' values which field has the arrival times. Names mislead: `generation_time` and
//! `request_time` are durations.

use super::clock::{REQUESTS_MIN, TimeUnit};
use super::date::parse_date_time;
use super::fields::{UsedFields, has_word, is_count, is_time, shortened};
use super::names::plain;
use super::number;

/// Limits of the sample, which takes half a megabyte at most.
const RECORDS_MAX: usize = 1_000;
const FIELDS_MAX: usize = 64;
/// A longer value is no time.
const VALUE_BYTES_MAX: usize = 64;
/// Unix times of a sample lie within a year. Durations in nanoseconds and ids can have their size, but scatter more.
const SPAN_S_MAX: f64 = 366.0 * 86_400.0;

/// Parts of the names of durations, which rise through the log of a server that gets busier.
const DURATIONS: [&str; 20] = [
    "generation",
    "token",
    "queue",
    "wait",
    "latency",
    "duration",
    "total",
    "first",
    "chunk",
    "ttft",
    "tpot",
    "e2e",
    "prefill",
    "decode",
    "response",
    "process",
    "infer",
    "exec",
    "comput",
    "delay",
];
/// The starts and the ends of requests cover about the same time: the shorter span has at least this share of the longer.
const SAME_SPAN_SHARE: f64 = 0.75;

/// The numbers and dates of the first records, by field.
#[derive(Default)]
pub(super) struct TimeFields {
    records: usize,
    samples: Vec<Sample>,
}

struct Sample {
    name: String,
    /// A date is stored as Unix time in microseconds.
    values: Vec<f64>,
}

/// What a field's values look like, the likeliest arrival times first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Shape {
    /// Dates or Unix times.
    Absolute,
    /// Numbers that rise or fall through the file.
    Ordered,
    /// Too few values to tell.
    Unknown,
    /// Durations, or times in a shuffled file.
    Scattered,
    Constant,
}

impl TimeFields {
    /// Counts a record, and returns whether its values are wanted.
    pub(super) fn begin_record(&mut self) -> bool {
        self.records += 1;
        self.records <= RECORDS_MAX
    }

    pub(super) fn add(&mut self, name: &str, text: &str) {
        if text.len() > VALUE_BYTES_MAX {
            return;
        }
        let value = match parse_date_time(text.trim()) {
            Some(date) => date.map(|micros| (micros - unix_epoch()) as f64),
            None => number::time(text, false),
        };
        let Ok(value) = value else { return };
        if let Some(sample) = self.samples.iter_mut().find(|sample| sample.name == name) {
            sample
                .values
                .extend((sample.values.len() < RECORDS_MAX).then_some(value));
        } else if self.samples.len() < FIELDS_MAX {
            let (name, values) = (name.to_owned(), vec![value]);
            self.samples.push(Sample { name, values });
        }
    }

    /// The name of the field that most likely has the arrival times.
    pub(super) fn best(&self) -> Option<String> {
        shortened([self.arrivals()?.name.as_str()].into_iter()).pop()
    }

    fn arrivals(&self) -> Option<&Sample> {
        let likely = || self.samples.iter().filter(|sample| sample.may_be_arrival());
        let rank = likely().map(Sample::rank).min()?;
        let equals = || likely().filter(|sample| sample.rank() == rank);
        // A clock runs more steadily than a duration rises, and gets further.
        let steadier = |a: &&Sample, b: &&Sample| {
            let by_end = b.highest().total_cmp(&a.highest());
            a.disorder().total_cmp(&b.disorder()).then(by_end)
        };
        let clock = equals().min_by(steadier)?;
        // Of a request's start and end, the start has smaller values.
        let instants = equals().filter(|sample| sample.shape() != Shape::Ordered || sample.has_span_of(clock));
        instants.min_by(|a, b| a.range().0.total_cmp(&b.range().0))
    }

    /// Whether a field rises unsteadily, while another one looks like the log's clock.
    fn is_rising_duration(&self, sample: &Sample) -> bool {
        let is_unsteady = sample.shape() == Shape::Ordered && sample.disorder() > 1.0 && !sample.names_start();
        is_unsteady && self.arrivals().is_some_and(|clock| !clock.has_span_of(sample))
    }

    /// Removes durations from the unused fields that may be times. Returns a note if the field that was taken for the
    /// time has no arrival times.
    pub(super) fn review(&self, fields: &mut UsedFields) -> Option<String> {
        let is_no_time = |name: &str| {
            let sample = self.samples.iter().find(|sample| sample.name == name);
            sample.is_some_and(|sample| {
                (sample.shape() >= Shape::Scattered && !sample.may_be_arrival()) || self.is_rising_duration(sample)
            })
        };
        fields.unused.retain(|name| is_count(name) || !is_no_time(name));
        let used = fields.used.iter().find_map(|used| used.strip_prefix("time="));
        let (used, best) = (used.filter(|used| is_no_time(used))?, self.best());
        let is_constant = |sample: &Sample| sample.name == used && sample.shape() == Shape::Constant;
        let (problem, best) = match self.samples.iter().any(is_constant) {
            true => ("don't change", best?),
            false => (
                "are in no order, as durations are",
                best.unwrap_or_else(|| "NAME".into()),
            ),
        };
        Some(format!(
            "the values of {used} {problem}; if they aren't arrival times, add --field time={best}"
        ))
    }
}

impl Sample {
    fn may_be_arrival(&self) -> bool {
        let name = self.name.as_str();
        match self.shape() {
            Shape::Absolute => !has_word(name, &["id", "seed", "bytes", "duration"]),
            // Row numbers rise too, and so do the latencies of an overloaded server.
            Shape::Ordered | Shape::Unknown => {
                let is_duration = self.has_part(&DURATIONS);
                self.names_instant() || ((is_time(name) || has_word(name, &["t", "offset"])) && !is_duration)
            }
            Shape::Scattered => self.names_instant(),
            Shape::Constant => false,
        }
    }

    /// Lower is likelier.
    fn rank(&self) -> (bool, Shape, bool) {
        let shape = self.shape();
        let has_better_name = match shape {
            Shape::Absolute => is_time(&self.name),
            Shape::Ordered | Shape::Unknown | Shape::Scattered | Shape::Constant => self.names_start(),
        };
        (self.names_end(), shape, !has_better_name)
    }

    /// Unlike [`Sample::names_instant`], also true for names such as `send_time`, which a duration can have too.
    fn names_start(&self) -> bool {
        self.names_instant() || self.has_part(&["send", "sent", "recv", "receiv", "begin", "issue", "dispatch"])
    }

    fn names_instant(&self) -> bool {
        let has_verb = self.has_part(&["stamp", "arriv", "start", "launch", "submit", "created"]);
        (has_verb || has_word(&self.name, &["ts", "at"])) && !self.has_part(&["inter"])
    }

    fn names_end(&self) -> bool {
        self.has_part(&["finish", "complet", "updated"]) || has_word(&self.name, &["end", "ended", "endtime"])
    }

    fn has_part(&self, parts: &[&str]) -> bool {
        let name = plain(&self.name);
        parts.iter().any(|part| name.contains(part))
    }

    /// The smallest value and the span, in seconds for Unix times. Zeros, which logs write for no time, don't count.
    fn range(&self) -> (f64, f64) {
        let values = || self.values.iter().copied().filter(|value| *value != 0.0);
        let low = values().reduce(f64::min).unwrap_or(0.0);
        let scale = TimeUnit::of_unix_time(low).map_or(1.0, |unit| unit.micros() / 1e6);
        (low * scale, (values().fold(low, f64::max) - low) * scale)
    }

    fn highest(&self) -> f64 {
        let (low, span) = self.range();
        low + span
    }

    fn has_span_of(&self, other: &Self) -> bool {
        let spans = [self.range().1, other.range().1];
        spans[0].min(spans[1]) >= SAME_SPAN_SHARE * spans[0].max(spans[1])
    }

    /// The sum of the steps against the values' direction, as a multiple of the net change; 0 for sorted values.
    fn disorder(&self) -> f64 {
        let values = || self.values.iter().filter(|value| **value != 0.0);
        let steps = || values().zip(values().skip(1)).map(|(from, to)| to - from);
        let up: f64 = steps().filter(|step| *step > 0.0).sum();
        let down: f64 = steps().filter(|step| *step < 0.0).map(f64::abs).sum();
        up.min(down).abs() / (up - down).abs().max(f64::MIN_POSITIVE)
    }

    fn shape(&self) -> Shape {
        let (values, (low, span)) = (&self.values, self.range());
        // Distant records are compared, because a log in order of completion is only roughly in order of arrival.
        let pairs = || values.iter().zip(&values[values.len() / 2..]);
        let (rises, falls) = (
            pairs().filter(|(a, b)| a < b).count(),
            pairs().filter(|(a, b)| a > b).count(),
        );
        let has_enough = values.len() >= REQUESTS_MIN;
        match () {
            () if has_enough && rises + falls == 0 && span == 0.0 => Shape::Constant,
            () if TimeUnit::of_unix_time(low).is_some() && span < SPAN_S_MAX => Shape::Absolute,
            () if !has_enough => Shape::Unknown,
            () if 10 * rises.min(falls) < rises + falls => Shape::Ordered,
            () => Shape::Scattered,
        }
    }
}

/// The start of 1970 in the microseconds of [`parse_date_time`].
fn unix_epoch() -> i64 {
    parse_date_time("1970-01-01 00:00:00").and_then(Result::ok).unwrap_or(0)
}
