//! Arrival times: finds the unit of times that are plain numbers, and makes up missing times.

use super::error::{TraceError, invalid};
use super::summary::duration;
use super::synthetic::SeededRandom;
use super::time_kinds::TimeKinds;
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
/// Unix time of the year 2050. Later numbers may come from a clock with another start and unit.
const UNIX_TIME_USUAL_MAX_US: f64 = 2.524_608e15;
/// Fewer requests say nothing about the rate or the precision of a trace.
pub(super) const REQUESTS_MIN: usize = 20;
/// Longest trace that is read as seconds: eight days. It may as well be 12 minutes of a busy service in milliseconds.
const SECONDS_SPAN_MAX: f64 = 8.0 * 86_400.0;
/// Gaps between requests, in the file's numbers. A smaller gap would be over 1,000 requests per second in milliseconds.
const GAP_OF_MILLISECONDS_MIN: f64 = 1.0;
/// The same for seconds.
const GAP_OF_SECONDS_MIN: f64 = 1e-3;
/// The gaps that are likely only in milliseconds. Seconds would give under one request in two minutes, and microseconds over
/// 100 per second.
const GAPS_OF_MILLISECONDS: std::ops::RangeInclusive<f64> = 120.0..=10e3;
/// With a larger gap, even a format's milliseconds are unlikely.
const GAP_OF_MILLISECONDS_MAX: f64 = 120e3;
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
    pub(super) kinds: TimeKinds,
    random: SeededRandom,
    /// Made-up times of the last request without predecessor, and of the last turn.
    start_s: f64,
    turn_s: f64,
}

impl Clock {
    pub(super) fn new(given: Option<TimeUnit>) -> Self {
        Self {
            given,
            format: None,
            numbers: Vec::new(),
            kinds: TimeKinds::default(),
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
        self.kinds.are_all_missing()
    }

    /// Adds the time of the request `index`. The result is final only for dates.
    pub(super) fn add(&mut self, line: usize, index: usize, arrival: Arrival) -> Micros {
        self.kinds.add(line, arrival);
        match arrival {
            Arrival::Date(micros) => Micros(micros.max(0) as u64),
            Arrival::Number(number) => {
                self.numbers.push((index, number));
                Micros(0)
            }
            Arrival::Unknown => {
                self.start_s += self.random.exponential(INTERVAL_MEAN_S);
                self.turn_s = self.start_s;
                Micros::from_seconds(self.start_s)
            }
            Arrival::NextTurn => {
                self.turn_s += self.random.exponential(TURN_MEAN_S);
                Micros::from_seconds(self.turn_s)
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

    /// Sets the numeric times. Records an assumed unit in `origin`. Fails if the unit is in doubt. The error then ends with
    /// the `field_note`, because the cause may be a field that has no arrival times.
    pub(super) fn finish(
        self,
        rows: &mut [Row],
        origin: &mut Origin,
        field_note: Option<&str>,
    ) -> Result<(), TraceError> {
        let numbers = || self.numbers.iter().map(|(_, number)| *number);
        let Some(first) = numbers().reduce(f64::min) else {
            return Ok(());
        };
        let span = numbers().fold(first, f64::max) - first;
        let has_fractions = numbers().any(|number| number.fract() != 0.0);
        let spread = Spread {
            first,
            span,
            usual_span: self.span_without_outliers(),
            count: self.numbers.len(),
            has_fractions,
        };

        let stated = self.given.or_else(|| spread.unix_unit());
        let stated = stated.or_else(|| self.unit_of_format(&spread, origin));
        let Some(unit) = stated.or_else(|| spread.only_likely_unit(self.format.is_some())) else {
            let problem = format!(
                "have no unit, and could have several: in seconds they cover {}, and in milliseconds {}. Name the unit with \
                 --time-unit: s, ms, us or ns, or d for the days of a spreadsheet{}",
                duration(span),
                duration(span / 1e3),
                field_note.map(|note| format!(". But {note}")).unwrap_or_default()
            );
            return Err(invalid(0, "the times", problem));
        };

        let micros = |number: f64| (number * unit.micros()).round() as u64;
        for (index, number) in self.numbers {
            // In two parts, so that large numbers keep the last digits.
            rows[index].at = Micros(micros(first).min(START_MAX).saturating_add(micros(number - first)));
        }
        origin.assumed_time_unit = self.given.is_none().then_some(unit);
        origin.time_unit_is_guessed = stated.is_none() && span > 0.0;
        Ok(())
    }

    /// The unit of the format, unless the file may only share the format's names.
    fn unit_of_format(&self, spread: &Spread, origin: &Origin) -> Option<TimeUnit> {
        let unit = self.format?;
        // Mooncake traces with block ids, such as recordings of an idle fleet, really have milliseconds.
        let is_dense = spread.count < REQUESTS_MIN || spread.usual_gap() <= *GAPS_OF_MILLISECONDS.end();
        let fits = !spread.has_fractions && (origin.prefixes_known || is_dense);
        (unit == TimeUnit::Seconds || fits).then_some(unit)
    }

    /// The span of the numbers, estimated from the median tenth, so that wrong times and long pauses don't decide the
    /// unit. `None` for too few numbers.
    fn span_without_outliers(&self) -> Option<f64> {
        if self.numbers.len() < REQUESTS_MIN {
            return None;
        }
        let mut numbers: Vec<f64> = self.numbers.iter().map(|(_, number)| *number).collect();
        numbers.sort_unstable_by(f64::total_cmp);
        let decile = |n: usize| numbers[(numbers.len() - 1) * n / 10];
        let mut tenths: [f64; 10] = std::array::from_fn(|n| decile(n + 1) - decile(n));
        tenths.sort_unstable_by(f64::total_cmp);
        Some(10.0 * tenths[5])
    }
}

/// How the times of a trace lie, in the file's numbers.
struct Spread {
    first: f64,
    span: f64,
    usual_span: Option<f64>,
    count: usize,
    has_fractions: bool,
}

impl Spread {
    fn mean_gap(&self) -> f64 {
        self.span / (self.count - 1).max(1) as f64
    }

    /// The gap between requests outside of pauses.
    fn usual_gap(&self) -> f64 {
        self.usual_span.map_or(self.mean_gap(), |span| span / self.count as f64)
    }

    /// The unit, if the numbers are Unix times.
    fn unix_unit(&self) -> Option<TimeUnit> {
        let unit = TimeUnit::of_unix_time(self.first)?;
        let is_short = self.usual_span.unwrap_or(0.0) * unit.micros() < UNIX_TRACE_US_MAX;
        (is_short && self.first * unit.micros() <= UNIX_TIME_USUAL_MAX_US).then_some(unit)
    }

    /// The unit that gives a likely rate of requests, if no other one does. A file that `has_format` should have milliseconds.
    fn only_likely_unit(&self, has_format: bool) -> Option<TimeUnit> {
        // A few whole numbers are a sample, whose rate means nothing.
        if self.span == 0.0 || (self.count < REQUESTS_MIN && !self.has_fractions) {
            return Some(TimeUnit::Milliseconds);
        }

        let gap = self.usual_gap();
        let may_be_dates = SERIAL_DATES.contains(&self.first) && self.span < 366.0 && self.has_fractions;
        let (unit, is_only) = if may_be_dates {
            (TimeUnit::Days, gap < GAP_OF_SECONDS_MIN)
        } else if gap < GAP_OF_MILLISECONDS_MIN {
            // Seconds with a long pause look like milliseconds with bursts.
            let has_no_pause = self.mean_gap() < GAP_OF_MILLISECONDS_MIN;
            (TimeUnit::Seconds, has_no_pause && self.span < SECONDS_SPAN_MAX)
        } else if has_format {
            (TimeUnit::Milliseconds, gap <= GAP_OF_MILLISECONDS_MAX)
        } else {
            // Most clocks with fractions count seconds.
            let fits = GAPS_OF_MILLISECONDS.contains(&gap);
            (TimeUnit::Milliseconds, fits && !self.has_fractions)
        };
        is_only.then_some(unit)
    }
}
