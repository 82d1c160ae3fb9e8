//! Arrival times: finds the unit of times that are plain numbers, and makes up missing times.

use super::error::{TraceError, invalid};
use super::synthetic::SeededRandom;
use crate::engine_model::Micros;

/// Unit of times that are numbers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TimeUnit {
    /// Seconds.
    Seconds,
    /// Milliseconds.
    Milliseconds,
    /// Microseconds.
    Microseconds,
    /// Nanoseconds.
    Nanoseconds,
}

impl TimeUnit {
    /// All units with the names that `--time-unit` takes.
    pub const ALL: [(&'static str, Self); 4] = [
        ("s", Self::Seconds),
        ("ms", Self::Milliseconds),
        ("us", Self::Microseconds),
        ("ns", Self::Nanoseconds),
    ];

    fn micros(self) -> f64 {
        match self {
            Self::Seconds => 1e6,
            Self::Milliseconds => 1e3,
            Self::Microseconds => 1.0,
            Self::Nanoseconds => 1e-3,
        }
    }

    /// The unit in which `value` is a time between 2001 and 2286, counted from 1970; `None` if there is none.
    fn of_unix_time(value: f64) -> Option<Self> {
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
    /// The file has no times, and the request continues the conversation of the one before it.
    NextTurn,
}

/// Mean interval of requests from files without times.
const INTERVAL_MEAN_S: f64 = 1.0;
/// Mean time between two turns of a conversation from such a file: answering, reading and writing.
const TURN_MEAN_S: f64 = 30.0;
/// Random seed of these intervals.
const INTERVAL_SEED: u64 = 11;
/// Number of requests from which their rate shows whether the format's unit is plausible.
const PLAUSIBLE_FROM: usize = 50;
/// Highest rate that is accepted without a unit from the user. Recorded traces have up to some ten requests per second, so
/// seconds that are read as milliseconds give a higher rate.
const RATE_MAX: f64 = 300.0;

/// Converts the arrival times of a trace to microseconds.
pub(super) struct Clock {
    /// The unit that the user gave.
    given: Option<TimeUnit>,
    /// The unit that the format or a column's name defines.
    format: Option<TimeUnit>,
    /// The times of files with numbers, one for each request.
    numbers: Vec<f64>,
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

    /// Sets the unit that the format defines.
    pub(super) fn set_unit(&mut self, unit: TimeUnit) {
        self.format = Some(unit);
    }

    /// Whether times are made up because the file has none.
    pub(super) fn is_made_up(&self) -> bool {
        self.kind == Some(MISSING)
    }

    /// Adds the time of the next request. The result is final only for dates.
    pub(super) fn add(&mut self, line: usize, arrival: Arrival) -> Result<Micros, TraceError> {
        let kind = match arrival {
            Arrival::Date(_) => "a date",
            Arrival::Number(_) => "a number",
            Arrival::Unknown | Arrival::NextTurn => MISSING,
        };
        let first = *self.kind.get_or_insert(kind);
        if kind != first {
            let problem = format!("is {kind}, but the first request's time is {first}");
            return Err(invalid(line, "time", problem));
        }
        match arrival {
            Arrival::Date(micros) => Ok(Micros(micros.max(0) as u64)),
            Arrival::Number(number) if number < 0.0 => {
                Err(invalid(line, "time", format!("is {number}; it has to be 0 or more")))
            }
            Arrival::Number(number) => {
                self.numbers.push(number);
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

    /// Returns the time of each request, if the times are numbers.
    pub(super) fn finish(self) -> Result<Option<Vec<Micros>>, TraceError> {
        if self.numbers.is_empty() {
            return Ok(None);
        }
        let first = self.numbers.iter().copied().fold(f64::INFINITY, f64::min);
        let last = self.numbers.iter().copied().fold(0.0, f64::max);
        let rate = |unit: TimeUnit| self.numbers.len() as f64 / ((last - first) * unit.micros() / 1e6).max(1e-6);
        let is_plausible =
            |unit: &TimeUnit| self.numbers.len() < PLAUSIBLE_FROM || last == first || rate(*unit) <= RATE_MAX;
        let known = self.given.or(TimeUnit::of_unix_time(first));
        let Some(unit) = known.or(self.format.filter(is_plausible)) else {
            return Err(TraceError::TimeUnit {
                first,
                last,
                seconds: rate(TimeUnit::Seconds),
                milliseconds: rate(TimeUnit::Milliseconds),
            });
        };
        // Relative to the first one, so that large numbers keep their last digits.
        let micros = |number: &f64| Micros(((number - first) * unit.micros()).round() as u64);
        Ok(Some(self.numbers.iter().map(micros).collect()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_comes_from_the_user_the_epoch_or_the_format() {
        let at = |given, format: Option<TimeUnit>, numbers: &[f64]| {
            let mut clock = Clock::new(given);
            clock.format = format;
            for number in numbers {
                clock.add(1, Arrival::Number(*number)).unwrap();
            }
            clock.finish().map(|times| times.unwrap()[1].0)
        };
        assert_eq!(at(Some(TimeUnit::Seconds), None, &[0.0, 2.5]).unwrap(), 2_500_000);
        assert_eq!(at(None, Some(TimeUnit::Milliseconds), &[0.0, 2.5]).unwrap(), 2_500);
        assert_eq!(at(None, None, &[1.7e12, 1.7e12 + 2.0]).unwrap(), 2_000);
        assert_eq!(at(None, None, &[1.7e9, 1.7e9 + 2.0]).unwrap(), 2_000_000);
        assert!(
            at(None, None, &[0.0, 2.5])
                .unwrap_err()
                .to_string()
                .contains("--time-unit")
        );
        // As milliseconds, this would be a thousand requests per second.
        let seconds: Vec<f64> = (0..100).map(f64::from).collect();
        assert!(at(None, Some(TimeUnit::Milliseconds), &seconds).is_err());
    }
}
