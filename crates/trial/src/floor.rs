//! Stops a trial in which Cairn's side is clearly below the floor.
//!
//! The watch counts each side's requests by the second of their arrival, on a clock that runs only in that side's slices. An open
//! request counts as met until it is overdue, so a window that is below the floor now can't recover. The watch tries all recent
//! windows of three lengths, like a multiwindow alert on an SLO's burn rate.

use std::collections::BTreeMap;
use std::fmt;

use cairn_page::{grouped, percent};
use serde::{Deserialize, Serialize};

use crate::design::Design;
use crate::request::{Judgement, Request};
use crate::schedule::{Schedule, Side};
use crate::tally::Count;
use crate::words::span;

/// The default floor, as a part of the rival's SLO attainment.
const OF_RIVAL: f64 = 0.75;
/// The default floor while the rival has too few requests.
const UNMEASURED: f64 = 0.5;
const MEASURED_REQUESTS: u64 = 10;
/// The shortest window is as long as a slice, within these bounds. With a TTFT SLO of 20 s, it still fills within a minute.
const WINDOW_S_MIN: u64 = 12;
const WINDOW_S_MAX: u64 = 36;
/// The windows, in multiples of the shortest. The longer ones notice a small shortfall, or one in light traffic.
const WINDOWS: [usize; 3] = [1, 4, 16];
const KEPT_S: u64 = 900;
/// Misses come in bursts. So the shortest window must be this far below the floor, or have half as many misses again as it allows.
const BURST_ALLOWANCE: f64 = 0.05;
/// Independent requests at the floor give such a window with a chance below e to the minus this (Chernoff's bound), or 1 in 160,000.
const SURPRISE: f64 = 12.0;

/// Why a trial has stopped.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Stop {
    /// When.
    pub at_ms: u64,
    /// The floor at that time.
    pub floor: f64,
    /// Cairn's SLO attainment in the window, at best.
    pub attainment: f64,
    /// Its requests in the window.
    pub requests: u64,
    /// The length of the window.
    pub window_ms: u64,
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "In {} of its slices, Cairn met the SLOs for at most {} of {} requests. The floor was {}.",
            span(self.window_ms),
            percent(self.attainment),
            grouped(self.requests),
            percent(self.floor)
        )
    }
}

impl Design {
    /// The floor in words, such as `90.0 %`.
    #[must_use]
    pub fn floor_words(&self) -> String {
        let default = || {
            let (part, first) = (OF_RIVAL * 100.0, UNMEASURED * 100.0);
            format!("{part} % of the other side's SLO attainment, or {first} % until that is known")
        };
        self.floor.map_or_else(default, percent)
    }
}

/// The recent requests of both sides.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Watch {
    cairn: BTreeMap<u64, Count>,
    rival: BTreeMap<u64, Count>,
    /// The requests before the trial.
    before: Count,
    /// For a slice of Cairn: how long after its start the rival's late requests still got their first tokens.
    backlog_ms: BTreeMap<usize, u64>,
}

/// The time that a side has had, at a time in one of its slices.
fn own_ms(schedule: &Schedule, ms: u64) -> u64 {
    ms / schedule.pair_ms() * schedule.slice_ms() + ms % schedule.slice_ms()
}

impl Watch {
    pub(crate) fn add(&mut self, schedule: &Schedule, request: &Request, judgement: Judgement) {
        let slice = schedule.slice_at(request.arrival_ms);
        let Some((slice, side)) = slice.filter(|(_, side)| *side == request.side) else {
            return;
        };
        let seconds = match side {
            Side::Cairn => &mut self.cairn,
            Side::Rival => &mut self.rival,
        };
        *seconds.entry(own_ms(schedule, request.arrival_ms) / 1_000).or_default() += Count::one(judgement);
        let newest = seconds.last_key_value().map_or(0, |(second, _)| *second);
        while let Some(oldest) = seconds.first_entry().filter(|oldest| oldest.key() + KEPT_S <= newest) {
            oldest.remove();
        }
        if side == Side::Rival {
            let left_ms = schedule.slice_ms() - request.arrival_ms % schedule.slice_ms();
            self.note_backlog(slice + 1, left_ms, request, judgement);
        }
    }

    pub(crate) fn add_before(&mut self, request: &Request, judgement: Judgement) {
        self.before += Count::one(judgement);
        self.note_backlog(0, 0, request, judgement);
    }

    /// Only a request that got a response shows a backlog, so a fleet that hangs excuses nothing.
    fn note_backlog(&mut self, slice: usize, until_slice_ms: u64, request: &Request, judgement: Judgement) {
        let wait_ms = request.wait_ms().filter(|_| judgement == Judgement::Missed);
        if let Some(after_ms) = wait_ms.and_then(|ms| (ms as u64).checked_sub(until_slice_ms)) {
            let longest = self.backlog_ms.entry(slice).or_default();
            *longest = after_ms.max(*longest);
        }
    }

    pub(crate) fn check(&self, schedule: &Schedule, floor: Option<f64>, now_ms: u64) -> Option<Stop> {
        let floor = floor.unwrap_or_else(|| self.default_floor(schedule));
        let sums = self.running_sums(schedule, floor);
        let shortest = (schedule.slice_ms() / 1_000).clamp(WINDOW_S_MIN, WINDOW_S_MAX) as usize;
        WINDOWS.into_iter().find_map(|multiple| {
            let seconds = shortest * multiple;
            let allowance = BURST_ALLOWANCE.min((1.0 - floor) / 2.0);
            let limit = if multiple == 1 { floor - allowance } else { floor };
            let mut windows = sums.windows(seconds + 1).rev();
            let window = windows.find(|window| is_clearly_below(window, limit, floor))?;
            let count = window[seconds] - window[0];
            Some(Stop {
                at_ms: now_ms,
                floor,
                attainment: count.share()?,
                requests: count.requests,
                window_ms: seconds as u64 * 1_000,
            })
        })
    }

    /// The rival's last slice counts if it was worse than usual: a peak that hurts both sides is no reason to stop.
    fn default_floor(&self, schedule: &Schedule) -> f64 {
        let measured = |count: Count| count.share().filter(|_| count.requests >= MEASURED_REQUESTS);
        let newest = self.rival.last_key_value().map_or(0, |(second, _)| *second);
        let last_slice = self.rival.range(newest.saturating_sub(schedule.slice_ms() / 1_000)..);
        let last = measured(last_slice.map(|(_, count)| *count).sum());
        let usual = measured(self.rival.values().copied().sum());
        let rival = usual.map(|usual| usual.min(last.unwrap_or(1.0)));
        rival
            .or(measured(self.before))
            .map_or(UNMEASURED, |rival| OF_RIVAL * rival)
    }

    /// Cairn's requests before each of its seconds, without the seconds in which it worked off the rival's backlog.
    fn running_sums(&self, schedule: &Schedule, floor: f64) -> Vec<Count> {
        let mut sums = vec![Count::default()];
        let (Some(first), Some(last)) = (self.cairn.keys().next(), self.cairn.keys().next_back()) else {
            return sums;
        };
        let (mut sum, mut excused) = (Count::default(), (u64::MAX, 0));
        for second in *first..=*last {
            let (pair, in_slice_ms) = (
                second * 1_000 / schedule.slice_ms(),
                second * 1_000 % schedule.slice_ms(),
            );
            if excused.0 != pair {
                excused = (pair, self.excused_ms(schedule, pair, floor));
            }
            if in_slice_ms >= excused.1 {
                sum += self.cairn.get(&second).copied().unwrap_or_default();
                sums.push(sum);
            }
        }
        sums
    }

    /// The start of Cairn's slice is excused if the rival was below the floor just before, and left a backlog. Requests that queued
    /// behind that backlog take about as long again. The second half of a slice is never excused.
    fn excused_ms(&self, schedule: &Schedule, pair: u64, floor: f64) -> u64 {
        let is_second = matches!(schedule.slice_at(pair * schedule.pair_ms()), Some((_, Side::Rival)));
        let slice = 2 * pair + u64::from(is_second);
        let just_before = if slice == 0 {
            self.before
        } else {
            let end = (pair + u64::from(is_second)) * schedule.slice_ms() / 1_000;
            let seconds = self.rival.range(end.saturating_sub(WINDOW_S_MIN)..end);
            seconds.map(|(_, count)| *count).sum()
        };
        let backlog_ms = self.backlog_ms.get(&(slice as usize));
        backlog_ms
            .filter(|_| just_before.share().is_some_and(|share| share < floor))
            .map_or(0, |ms| ms.saturating_mul(2).min(schedule.slice_ms() / 2))
    }
}

/// `sums` are the running sums over a window. Each third must be below `limit`, so that one burst isn't enough.
fn is_clearly_below(sums: &[Count], limit: f64, floor: f64) -> bool {
    let edge = |third: usize| sums[(sums.len() - 1) * third / 3];
    let is_below = |third| {
        (edge(third + 1) - edge(third))
            .share()
            .is_some_and(|share| share < limit)
    };
    let all = edge(3) - edge(0);
    (0..3).all(is_below)
        && all
            .share()
            .is_some_and(|share| all.requests as f64 * divergence(share, floor) > SURPRISE)
}

/// The Kullback-Leibler divergence between two shares.
fn divergence(seen: f64, expected: f64) -> f64 {
    let term = |seen: f64, expected: f64| if seen > 0.0 { seen * (seen / expected).ln() } else { 0.0 };
    term(seen, expected) + term(1.0 - seen, 1.0 - expected)
}
