//! The load, the throughput and the waits over time, for both sides and with the warm-ups.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::request::{Judgement, Outcome, Request};
use crate::schedule::Schedule;
use crate::tally::Count;

const BINS_PER_SLICE: u64 = 16;
/// A window of half a minute still has several bins of this length.
const BIN_MS_MAX: u64 = 4_000;
/// A week of the longest bins, in 13 MiB. A longer trial gets longer bins.
const BINS_MAX: u64 = 151_200;
/// A request counts with at most these tokens, so that no sum overflows.
const TOKENS_MAX: u64 = 1 << 24;
/// A sliding window moves by its length in this many steps.
const STEPS_PER_WINDOW: u64 = 8;

/// The three measures of work, in the order of all arrays that hold them.
pub(crate) const WORK_UNITS: [&str; 3] = ["requests", "prompt tokens", "output tokens"];

/// Sums in bins of equal length.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(crate) struct ActivityLog {
    bin_ms: u64,
    /// The number of the first bin; 0 except in an excerpt.
    first: u64,
    bins: Vec<Activity>,
    /// The sum of squares of each measure of work, over all requests.
    squares: [u64; 3],
}

/// What happened in some time.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Activity {
    pub(crate) length_ms: u64,
    /// The requests that arrived.
    pub(crate) count: Count,
    /// The work of the requests that arrived, without the failed and abandoned ones.
    pub(crate) accepted: [u64; 3],
    /// The work of the responses that were completed.
    pub(crate) completed: [u64; 3],
    /// The time that all requests together spent before their first token.
    waiting_ms: u64,
    /// The time that all requests together were in flight.
    in_flight_ms: u64,
}

impl ActivityLog {
    pub(crate) fn new(schedule: &Schedule) -> Self {
        let duration_ms = schedule.duration_ms();
        let least_ms = if schedule.is_standby() { 1_000 } else { 1 };
        let bin_ms = (schedule.slice_ms() / BINS_PER_SLICE).clamp(least_ms, BIN_MS_MAX);
        let bin_ms = bin_ms.max(duration_ms.div_ceil(BINS_MAX));
        let empty = |bin: u64| Activity {
            length_ms: bin_ms.min(duration_ms - bin * bin_ms),
            ..Activity::default()
        };
        Self {
            bin_ms,
            first: 0,
            bins: (0..duration_ms.div_ceil(bin_ms)).map(empty).collect(),
            squares: [0; 3],
        }
    }

    pub(crate) fn add(&mut self, request: &Request, judgement: Judgement) {
        let work = [1, request.prompt_tokens, request.output_tokens].map(|amount| amount.min(TOKENS_MAX));
        let (arrival_ms, bin_ms) = (request.arrival_ms, self.bin_ms);
        let [first_token_ms, end_ms] = [request.ttft_ms.unwrap_or(request.end_to_end_ms), request.end_to_end_ms]
            .map(|ms| arrival_ms.saturating_add(ms as u64));
        let bins = self.indices(arrival_ms..end_ms.saturating_add(bin_ms));
        for (number, bin) in (self.first + bins.start as u64..).zip(&mut self.bins[bins]) {
            let time = number * bin_ms..number * bin_ms + bin.length_ms;
            let overlap_ms = |until_ms: u64| until_ms.min(time.end).saturating_sub(arrival_ms.max(time.start));
            bin.waiting_ms += overlap_ms(first_token_ms);
            bin.in_flight_ms += overlap_ms(end_ms);
            if time.contains(&arrival_ms) {
                bin.count += Count::one(judgement);
                if matches!(request.outcome, Outcome::Done | Outcome::Open) {
                    bin.accepted = plus(bin.accepted, work);
                    self.squares = plus(self.squares, work.map(|amount| amount * amount));
                }
            }
            if time.contains(&end_ms) && request.outcome == Outcome::Done {
                bin.completed = plus(bin.completed, work);
            }
        }
    }

    /// A copy of the bins of this time.
    pub(crate) fn excerpt(&self, time_ms: Range<u64>) -> Self {
        let bins = self.indices(time_ms);
        Self {
            first: self.first + bins.start as u64,
            bins: self.bins[bins].to_vec(),
            ..*self
        }
    }

    /// A copy in which nothing has happened during these times.
    pub(crate) fn without(&self, times_ms: impl Iterator<Item = Range<u64>>) -> Self {
        let mut log = self.clone();
        for time_ms in times_ms {
            for bin in &mut log.bins[self.indices(time_ms)] {
                *bin = Activity {
                    length_ms: bin.length_ms,
                    ..Activity::default()
                };
            }
        }
        log
    }

    /// Both ends are rounded down to whole bins.
    pub(crate) fn sum(&self, time_ms: Range<u64>) -> Activity {
        self.bins[self.indices(time_ms)].iter().copied().sum()
    }

    /// A window that slides through this time. A longer window is cut to the time.
    pub(crate) fn windows(&self, time_ms: Range<u64>, length_ms: u64) -> impl Iterator<Item = Activity> {
        let length_ms = length_ms.max(self.bin_ms).min(time_ms.end - time_ms.start);
        let (last_ms, step_ms) = (time_ms.end - length_ms, self.bin_ms.max(length_ms / STEPS_PER_WINDOW));
        let starts = (time_ms.start..last_ms).step_by(step_ms as usize).chain([last_ms]);
        starts.map(move |from_ms| self.sum(from_ms..from_ms + length_ms))
    }

    /// The variance of a sum of work divided by its mean, if requests arrive independently (a compound Poisson process).
    pub(crate) fn dispersion(&self) -> [f64; 3] {
        let all = self.sum(0..u64::MAX).accepted;
        std::array::from_fn(|unit| self.squares[unit] as f64 / all[unit].max(1) as f64)
    }

    fn indices(&self, time_ms: Range<u64>) -> Range<usize> {
        let index = |ms: u64| {
            (ms / self.bin_ms)
                .saturating_sub(self.first)
                .min(self.bins.len() as u64) as usize
        };
        index(time_ms.start)..index(time_ms.end)
    }
}

impl Activity {
    pub(crate) fn per_s(&self, amount: u64) -> f64 {
        amount as f64 * 1e3 / self.length_ms.max(1) as f64
    }

    /// The mean number of requests in flight.
    pub(crate) fn in_flight(&self) -> f64 {
        self.per_s(self.in_flight_ms) / 1e3
    }

    /// The mean number of requests that have no token yet.
    pub(crate) fn waiting(&self) -> f64 {
        self.per_s(self.waiting_ms) / 1e3
    }

    /// The mean wait for a first token, by Little's law. Unlike a percentile, it includes the requests that still wait.
    pub(crate) fn wait_ms(&self) -> f64 {
        self.waiting_ms as f64 / self.flow()
    }

    /// The mean end-to-end time, by Little's law.
    pub(crate) fn response_ms(&self) -> f64 {
        self.in_flight_ms as f64 / self.flow()
    }

    fn flow(&self) -> f64 {
        self.accepted[0].max(self.completed[0]).max(1) as f64
    }
}

impl std::iter::Sum for Activity {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            length_ms: sum.length_ms + part.length_ms,
            count: sum.count + part.count,
            accepted: plus(sum.accepted, part.accepted),
            completed: plus(sum.completed, part.completed),
            waiting_ms: sum.waiting_ms + part.waiting_ms,
            in_flight_ms: sum.in_flight_ms + part.in_flight_ms,
        })
    }
}

fn plus(a: [u64; 3], b: [u64; 3]) -> [u64; 3] {
    std::array::from_fn(|unit| a[unit].saturating_add(b[unit]))
}
