//! Arrival times: finds the unit of times that are plain numbers, and makes up missing times.

use super::error::{TraceError, invalid};
use super::synthetic::SeededRandom;
use super::{Origin, Row};
use cairn_fleet::engine_model::Micros;

/// Unit of times that are numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TimeUnit {
    /// Days, as in the serial dates of spreadsheets.
    Days,
    /// Seconds.
    Seconds,
    /// Milliseconds.
    Milliseconds,
    /// Microseconds.
    Microseconds,
    /// Nanoseconds.
    Nanoseconds,
}

impl std::str::FromStr for TimeUnit {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "d" => Ok(Self::Days),
            "s" => Ok(Self::Seconds),
            "ms" => Ok(Self::Milliseconds),
            "us" => Ok(Self::Microseconds),
            "ns" => Ok(Self::Nanoseconds),
            _ => Err("use s, ms, us or ns, or d for days"),
        }
    }
}

impl TimeUnit {
    /// The name in words.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Days => "days, as in the dates of a spreadsheet",
            Self::Seconds => "seconds",
            Self::Milliseconds => "milliseconds",
            Self::Microseconds => "microseconds",
            Self::Nanoseconds => "nanoseconds",
        }
    }

    pub(super) fn micros(self) -> f64 {
        match self {
            Self::Days => 86_400e6,
            Self::Seconds => 1e6,
            Self::Milliseconds => 1e3,
            Self::Microseconds => 1.0,
            Self::Nanoseconds => 1e-3,
        }
    }

    /// The unit in which `value` is a time between 2001 and 2286, counted from 1970; `None` if there is none.
    pub(super) fn of_unix_time(value: f64) -> Option<Self> {
        let units = [
            (1e9, Self::Seconds),
            (1e12, Self::Milliseconds),
            (1e15, Self::Microseconds),
            (1e18, Self::Nanoseconds),
        ];
        let found = units.iter().find(|(low, _)| (*low..low * 10.0).contains(&value));
        found.map(|(_, unit)| *unit)
    }
}

/// When a request arrived, as recorded in the file.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Arrival {
    /// Microseconds since a fixed day.
    Date(i64),
    /// A number in the file's unit.
    Number(f64),
    /// The file has no times.
    Unknown,
    /// The file has no times, and the request continues the conversation of the previous request.
    NextTurn,
}

/// Mean interval of requests from files without times.
const INTERVAL_MEAN_S: f64 = 1.0;
/// Mean time between two turns of a conversation from such a file: answering, reading and writing.
const TURN_MEAN_S: f64 = 30.0;
/// Random seed of these intervals.
const INTERVAL_SEED: u64 = 11;
/// The years 2020 to 2049 in the days that spreadsheets count.
const SERIAL_DATES: std::ops::Range<f64> = 43_831.0..54_789.0;
/// Requests per second above which times are probably not milliseconds.
const RATE_MAX: f64 = 1_000.0;
/// The same for times with fractions, if milliseconds would make a log shorter than any that people keep.
const RATE_OF_SHORT_LOG_MAX: f64 = 50.0;
const SHORT_LOG_MS: f64 = 10_000.0;
/// Unix time of the year 2050. Later numbers may come from a clock with another start and unit.
const UNIX_TIME_USUAL_MAX_US: f64 = 2.524_608e15;
/// Fewer requests say nothing about the rate or the precision of a trace.
pub(super) const REQUESTS_MIN: usize = 20;
/// Longest trace whose times are guessed to be seconds: eight days. As milliseconds, such a trace would last under 12
/// minutes.
const GUESSED_SECONDS_MAX: f64 = 8.0 * 86_400.0;
/// Mean gap between requests in microseconds, above which a unit is probably too large. Milliseconds are the usual
/// unit, so they get the longer gap.
const GAP_US_MAX: f64 = 30e6;
const GAP_OF_MILLISECONDS_US_MAX: f64 = 120e6;
/// The same for a trace that would last longer than [`LONG_TRACE_US`].
const GAP_OF_LONG_TRACE_US_MAX: f64 = 5e6;
const LONG_TRACE_US: f64 = 180.0 * 86_400e6;
/// With longer gaps, a format's milliseconds may as well be the microseconds of a busy service.
const GAP_WITHOUT_DOUBT_US_MAX: f64 = 10e6;
/// Numbers of the size of Unix times come from another clock if they would cover more than a trace may last.
const UNIX_TRACE_US_MAX: f64 = 1_500.0 * 86_400e6;
/// Latest start of a trace in microseconds. Half of the range is left for the duration.
const START_MAX: u64 = u64::MAX / 2;

/// Converts the arrival times of a trace to microseconds.
pub(super) struct Clock {
    /// The unit that the user gave, or else the name of a column or field.
    given: Option<TimeUnit>,
    /// The unit of the format, if any.
    format: Option<TimeUnit>,
    /// The times that are numbers, each with the index of the request.
    numbers: Vec<(usize, f64)>,
    /// Kind of the first request's time; all others have to be of the same kind.
    kind: Option<&'static str>,
    random: SeededRandom,
    /// Made-up times of the last request without predecessor, and of the last turn.
    start_s: f64,
    turn_s: f64,
}

/// The kind of files without times.
const MISSING: &str = "missing";

impl Clock {
    pub(super) fn new(given: Option<TimeUnit>) -> Self {
        Self {
            given,
            format: None,
            numbers: Vec::new(),
            kind: None,
            random: SeededRandom::new(INTERVAL_SEED),
            start_s: 0.0,
            turn_s: 0.0,
        }
    }

    /// Sets the unit that the name of a column or field has.
    pub(super) fn set_unit(&mut self, unit: TimeUnit) {
        self.given.get_or_insert(unit);
    }

    /// Sets the unit of the format.
    pub(super) fn assume_unit(&mut self, unit: TimeUnit) {
        self.format.get_or_insert(unit);
    }

    /// Whether times are made up because the file has none.
    pub(super) fn is_made_up(&self) -> bool {
        self.kind == Some(MISSING)
    }

    /// Adds the time of the request `index`. The result is final only for dates.
    pub(super) fn add(&mut self, line: usize, index: usize, arrival: Arrival) -> Result<Micros, TraceError> {
        let kind = match arrival {
            Arrival::Date(_) => "a date",
            Arrival::Number(_) => "a number",
            Arrival::Unknown | Arrival::NextTurn => MISSING,
        };
        let first = *self.kind.get_or_insert(kind);
        if kind != first {
            let problem =
                format!("is {kind}, but the first request's time is {first}; correct it, or remove the record");
            return Err(invalid(line, "time", problem));
        }
        match arrival {
            Arrival::Date(micros) => Ok(Micros(micros.max(0) as u64)),
            Arrival::Number(number) => {
                self.numbers.push((index, number));
                Ok(Micros(0))
            }
            Arrival::Unknown => {
                self.start_s += self.random.exponential(INTERVAL_MEAN_S);
                self.turn_s = self.start_s;
                Ok(Micros::from_seconds(self.start_s))
            }
            Arrival::NextTurn => {
                self.turn_s += self.random.exponential(TURN_MEAN_S);
                Ok(Micros::from_seconds(self.turn_s))
            }
        }
    }

    /// Moves the request `index`, whose time is `at`, to an earlier arrival.
    pub(super) fn keep_earlier(&mut self, index: usize, at: &mut Micros, arrival: Arrival) {
        match arrival {
            Arrival::Date(micros) => at.0 = at.0.min(micros.max(0) as u64),
            Arrival::Number(number) => {
                if let Ok(found) = self.numbers.binary_search_by_key(&index, |(index, _)| *index) {
                    self.numbers[found].1 = self.numbers[found].1.min(number);
                }
            }
            Arrival::Unknown | Arrival::NextTurn => {}
        }
    }

    /// Sets the numeric times. Records an assumed unit in `origin`.
    pub(super) fn finish(self, rows: &mut [Row], origin: &mut Origin) {
        let numbers = || self.numbers.iter().map(|(_, number)| *number);
        let Some(first) = numbers().reduce(f64::min) else {
            return;
        };
        let span = numbers().fold(first, f64::max) - first;
        let has_fractions = numbers().any(|number| number.fract() != 0.0);
        let are_dates =
            numbers().all(|number| SERIAL_DATES.contains(&number) && number - first < 366.0) && has_fractions;
        let usual_span = self.span_without_outliers();
        let unix = TimeUnit::of_unix_time(first).filter(|unit| usual_span * unit.micros() < UNIX_TRACE_US_MAX);
        // Mooncake traces with block ids, such as recordings of an idle fleet, really have milliseconds.
        let is_mooncake = origin.prefixes_known && self.format.is_some();
        let is_sparse_as_ms = |gap_us_max: f64| {
            let gap_us_max = if is_mooncake { f64::INFINITY } else { gap_us_max };
            self.is_sparse(usual_span, TimeUnit::Milliseconds, gap_us_max)
        };
        let (unit, is_guessed) = match (self.given.or(unix), self.format) {
            (Some(unit), _) => (
                unit,
                self.given.is_none() && first * unit.micros() > UNIX_TIME_USUAL_MAX_US,
            ),
            (None, Some(unit @ TimeUnit::Seconds)) => (unit, false),
            _ if are_dates => (TimeUnit::Days, true),
            _ if is_sparse_as_ms(GAP_OF_MILLISECONDS_US_MAX) => {
                match self.is_sparse(usual_span, TimeUnit::Microseconds, GAP_US_MAX) {
                    true => (TimeUnit::Nanoseconds, true),
                    false => (TimeUnit::Microseconds, true),
                }
            }
            (None, Some(unit)) if !has_fractions => (unit, is_sparse_as_ms(GAP_WITHOUT_DOUBT_US_MAX)),
            _ => (self.guess(span, has_fractions), span > 0.0),
        };
        let micros = |number: f64| (number * unit.micros()).round() as u64;
        for (index, number) in self.numbers {
            // In two parts, so that large numbers keep the last digits.
            rows[index].at = Micros(micros(first).min(START_MAX).saturating_add(micros(number - first)));
        }
        origin.assumed_time_unit = self.given.is_none().then_some(unit);
        origin.time_unit_is_guessed = is_guessed;
    }

    /// The span of the numbers, estimated from the median tenth, so that wrong times and long pauses don't decide the
    /// unit. 0 for too few numbers.
    fn span_without_outliers(&self) -> f64 {
        if self.numbers.len() < REQUESTS_MIN {
            return 0.0;
        }
        let mut numbers: Vec<f64> = self.numbers.iter().map(|(_, number)| *number).collect();
        numbers.sort_unstable_by(f64::total_cmp);
        let decile = |n: usize| numbers[(numbers.len() - 1) * n / 10];
        let mut tenths: [f64; 10] = std::array::from_fn(|n| decile(n + 1) - decile(n));
        tenths.sort_unstable_by(f64::total_cmp);
        10.0 * tenths[5]
    }

    /// Whether a `span` in `unit` would make the trace improbably idle.
    fn is_sparse(&self, span: f64, unit: TimeUnit, gap_us_max: f64) -> bool {
        let span_us = span * unit.micros();
        let gap_us = span_us / self.numbers.len() as f64;
        gap_us > gap_us_max || (span_us > LONG_TRACE_US && gap_us > GAP_OF_LONG_TRACE_US_MAX)
    }

    /// Milliseconds, unless that unit would make the trace both short and improbably busy.
    fn guess(&self, span: f64, has_fractions: bool) -> TimeUnit {
        let per_second_max = match has_fractions && self.format.is_none() && span < SHORT_LOG_MS {
            true => RATE_OF_SHORT_LOG_MAX,
            false => RATE_MAX,
        };
        let has_evidence = span > 0.0 && (has_fractions || self.numbers.len() >= REQUESTS_MIN);
        let is_busy = (self.numbers.len() - 1) as f64 > per_second_max * span / 1e3;
        if has_evidence && is_busy && span < GUESSED_SECONDS_MAX {
            TimeUnit::Seconds
        } else {
            TimeUnit::Milliseconds
        }
    }
}
