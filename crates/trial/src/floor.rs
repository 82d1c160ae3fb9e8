//! Stops a trial in which Cairn's side is clearly below the floor.
//!
//! The watch counts Cairn's requests by the second of their arrival, on a clock that runs only in its slices. An open
//! request of either side counts as met until it is overdue, or has been too slow for some seconds. The watch tries all recent
//! windows of three lengths, like a multiwindow alert on an SLO's burn rate. Requests that simply fail need no full window.

use std::collections::BTreeMap;
use std::fmt;

use cairn_page::{grouped, milliseconds, percent};
use serde::{Deserialize, Serialize};

use crate::design::Design;
use crate::request::{Judgement, Outcome, Request};
use crate::schedule::{Schedule, Side};
use crate::tally::Count;
use crate::words::{rate, span};

/// The default floor, as a part of the rival's SLO attainment.
pub(crate) const OF_RIVAL: f64 = 0.75;
/// The default floor while the rival has too few requests.
const UNMEASURED: f64 = 0.5;
const MEASURED_REQUESTS: u64 = 10;
/// The shortest window is as long as a slice, within these bounds. With a TTFT SLO of 20 s, it still fills within a minute.
const WINDOW_S_MIN: u64 = 12;
pub(crate) const WINDOW_S_MAX: u64 = 36;
/// The windows, in multiples of the shortest. The longer ones notice a small shortfall, or one in light traffic.
pub(crate) const WINDOWS: [usize; 3] = [1, 4, 16];
const KEPT_S: u64 = 900;
/// Misses come in bursts. So the shortest window must be this far below the floor, or have half as many misses again as it allows.
const BURST_ALLOWANCE: f64 = 0.05;
/// Independent requests at the floor give such a window with a chance below e to the minus this (Chernoff's bound), or 1 in 160,000.
const SURPRISE: f64 = 12.0;
/// A second belongs to an outage if this share of its requests has failed.
const OUTAGE_SHARE: f64 = 0.9;
/// An outage must be a surprise even if this share of the requests fails in addition to the rival's. That takes eight failures.
const FAILURES_BY_CHANCE: f64 = 0.2;
/// Once Cairn has served requests, an outage has at least these seconds. One client's burst of bad requests is shorter.
const OUTAGE_S_MIN: usize = 3;

/// Why a trial has stopped.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Stop {
    /// The sign of harm.
    #[serde(flatten)]
    pub cause: StopCause,
    /// The time of the stop.
    pub at_ms: u64,
    /// The floor at that time.
    pub floor: f64,
    /// Cairn's SLO attainment in the window, if the open requests that are on course meet their SLOs.
    pub attainment: f64,
    /// Cairn's requests in the window.
    pub requests: u64,
    /// The length of the window.
    pub window_ms: u64,
}

/// The sign of harm that has stopped a trial.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
pub enum StopCause {
    /// The SLO attainment was below the floor.
    Attainment,
    /// Nearly all requests failed.
    Failures {
        /// The failed requests in the window.
        failed: u64,
    },
    /// A standby run had a standing queue.
    Queue {
        /// The mean wait for a first token.
        wait_ms: f64,
        /// The highest such wait in the trial.
        trial_wait_ms: f64,
    },
    /// A standby run completed less work than the trial, with as many requests in flight.
    Throughput {
        /// The rate of complete responses.
        requests_per_s: f64,
        /// That rate in Cairn's slices of the trial.
        trial_requests_per_s: f64,
    },
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (time, requests, floor) = (span(self.window_ms), grouped(self.requests), percent(self.floor));
        match self.cause {
            StopCause::Attainment => write!(
                f,
                "For {time}, Cairn was on course to meet the SLOs for at most {} of {requests} requests. The floor was {floor}.",
                percent(self.attainment)
            ),
            StopCause::Failures { failed } => write!(
                f,
                "Within {time}, {} of Cairn's {requests} requests failed. The floor was {floor}.",
                grouped(failed)
            ),
            StopCause::Queue { wait_ms, trial_wait_ms } => write!(
                f,
                "For {time}, a queue limited the throughput. The mean wait for a first token was {}, against at most {} in the trial.",
                milliseconds(wait_ms),
                milliseconds(trial_wait_ms)
            ),
            StopCause::Throughput {
                requests_per_s,
                trial_requests_per_s,
            } => write!(
                f,
                "For {time}, responses were slower, and the throughput was {} requests a second, against {} in the trial.",
                rate(requests_per_s),
                rate(trial_requests_per_s)
            ),
        }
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

/// What the floor needs to know of both sides.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Watch {
    /// Cairn's recent requests, by their second.
    cairn: BTreeMap<u64, Second>,
    /// The rival's slices, by the number of the slice that follows. 0 has the requests before the trial.
    rival: BTreeMap<usize, RivalSlice>,
    /// The failed requests in all these slices.
    rival_failed: u64,
}

#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
struct Second {
    count: Count,
    failed: u64,
}

#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
struct RivalSlice {
    all: Count,
    /// The requests of its last seconds.
    end: Count,
    /// How long after its end its late requests still got their first tokens.
    backlog_ms: u64,
}

/// A running sum of Cairn's requests, and of those that the floor wants in time.
#[derive(Clone, Copy, Default)]
struct Sum {
    count: Count,
    wanted: f64,
}

impl Watch {
    pub(crate) fn add(&mut self, schedule: &Schedule, request: &Request, judgement: Judgement) {
        let in_slice_ms = request.arrival_ms % schedule.slice_ms();
        match (schedule.slice_at(request.arrival_ms)).filter(|(_, side)| *side == request.side) {
            Some((slice, Side::Cairn)) => {
                let earlier_slices = if schedule.is_standby() { slice } else { slice / 2 };
                let second = (earlier_slices as u64 * schedule.slice_ms() + in_slice_ms) / 1_000;
                let sums = self.cairn.entry(second).or_default();
                sums.count += Count::one(judgement);
                sums.failed += u64::from(request.outcome == Outcome::Failed);
                while let Some(oldest) = self
                    .cairn
                    .first_entry()
                    .filter(|oldest| oldest.key() + KEPT_S <= second)
                {
                    oldest.remove();
                }
            }
            Some((slice, Side::Rival)) => {
                self.add_rival(slice + 1, schedule.slice_ms() - in_slice_ms, request, judgement)
            }
            None => {}
        }
    }

    /// Adds a request that arrived `left_ms` before the slice `next`.
    pub(crate) fn add_rival(&mut self, next: usize, left_ms: u64, request: &Request, judgement: Judgement) {
        let slice = self.rival.entry(next).or_default();
        let count = Count::one(judgement);
        slice.all += count;
        self.rival_failed += u64::from(request.outcome == Outcome::Failed);
        if left_ms <= WINDOW_S_MIN * 1_000 {
            slice.end += count;
        }
        // Only a request that got a response shows a backlog, so a fleet that hangs excuses nothing.
        if let Some(wait_ms) = request.wait_ms().filter(|_| judgement == Judgement::Missed) {
            slice.backlog_ms = slice.backlog_ms.max((wait_ms as u64).saturating_sub(left_ms));
        }
    }

    pub(crate) fn check(&self, schedule: &Schedule, floor: Option<f64>, now_ms: u64) -> Option<Stop> {
        self.find_outage(floor, now_ms)
            .or_else(|| self.find_low_window(schedule, floor, now_ms))
    }

    /// Finds consecutive seconds in which nearly all arrivals have failed. One engine's crash fails only a part of each second.
    fn find_outage(&self, floor: Option<f64>, now_ms: u64) -> Option<Stop> {
        let floor = floor.unwrap_or_else(|| self.default_floor(usize::MAX));
        let of_rival: u64 = self.rival.values().map(|slice| slice.all.requests).sum();
        let usual = self.rival_failed as f64 / of_rival.max(1) as f64;
        let by_chance = usual + FAILURES_BY_CHANCE * (1.0 - usual);
        let is_out = |sums: &Second| sums.failed as f64 >= OUTAGE_SHARE * sums.count.requests as f64;
        let seconds = Vec::from_iter(&self.cairn);
        let runs = seconds.chunk_by(|a, b| is_out(a.1) == is_out(b.1));
        runs.enumerate()
            .filter(|(_, run)| is_out(run[0].1))
            .find_map(|(number, run)| {
                let count: Count = run.iter().map(|(_, sums)| sums.count).sum();
                let failed: u64 = run.iter().map(|(_, sums)| sums.failed).sum();
                let (share, attainment) = (failed as f64 / count.requests as f64, count.share()?);
                let is_from_start = number == 0 && *seconds[seconds.len() - 1].0 < KEPT_S;
                let is_clear = share > by_chance && count.requests as f64 * divergence(share, by_chance) > SURPRISE;
                (is_clear && attainment < floor && (is_from_start || run.len() >= OUTAGE_S_MIN)).then(|| Stop {
                    cause: StopCause::Failures { failed },
                    at_ms: now_ms,
                    floor,
                    attainment,
                    requests: count.requests,
                    window_ms: now_ms.min((run[run.len() - 1].0 - run[0].0 + 1) * 1_000),
                })
            })
    }

    fn find_low_window(&self, schedule: &Schedule, floor: Option<f64>, now_ms: u64) -> Option<Stop> {
        // Most checks end here, which saves a rehearsal much of its time.
        if self.cairn.values().all(|sums| sums.count.met == sums.count.requests) {
            return None;
        }
        let sums = self.running_sums(schedule, floor);
        let turn_ms = if schedule.is_standby() {
            schedule.duration_ms()
        } else {
            schedule.slice_ms()
        };
        let shortest = (turn_ms / 1_000).clamp(WINDOW_S_MIN, WINDOW_S_MAX) as usize;
        WINDOWS.into_iter().find_map(|multiple| {
            let seconds = shortest * multiple;
            let mut windows = sums.windows(seconds + 1).rev();
            let (count, floor) = windows.find_map(|window| clearly_below(window, multiple == 1))?;
            Some(Stop {
                cause: StopCause::Attainment,
                at_ms: now_ms,
                floor,
                attainment: count.share()?,
                requests: count.requests,
                window_ms: seconds as u64 * 1_000,
            })
        })
    }

    /// The sums before each of Cairn's seconds, without the seconds in which it worked off the rival's backlog.
    fn running_sums(&self, schedule: &Schedule, floor: Option<f64>) -> Vec<Sum> {
        let (mut sum, mut sums) = (Sum::default(), vec![Sum::default()]);
        let (Some(first), Some(last)) = (self.cairn.keys().next(), self.cairn.keys().next_back()) else {
            return sums;
        };
        let (mut pair, mut slice_floor, mut excused_ms) = (None, 0.0, 0);
        for second in *first.max(&last.saturating_sub(KEPT_S))..=*last {
            let of_second = second * 1_000 / schedule.slice_ms();
            if pair.replace(of_second) != Some(of_second) {
                let is_second = matches!(
                    schedule.slice_at(of_second * schedule.pair_ms()),
                    Some((_, Side::Rival))
                );
                let slice = 2 * of_second as usize + usize::from(is_second);
                slice_floor = floor.unwrap_or_else(|| self.default_floor(slice));
                excused_ms = self.excused_ms(slice, slice_floor).min(schedule.slice_ms() / 2);
            }
            if second * 1_000 % schedule.slice_ms() >= excused_ms {
                let count = self.cairn.get(&second).copied().unwrap_or_default().count;
                sum.count += count;
                sum.wanted += slice_floor * count.requests as f64;
                sums.push(sum);
            }
        }
        sums
    }

    /// The default floor follows the rival's earlier slices. A bad last one lowers it by up to half: a peak that hurts both sides is no reason to stop.
    fn default_floor(&self, slice: usize) -> f64 {
        let measured = |count: Count| count.share().filter(|_| count.requests >= MEASURED_REQUESTS);
        let mut earlier = self.rival.range(..=slice).map(|(_, slice)| slice.all);
        let Some(usual) = measured(earlier.clone().sum()) else {
            return UNMEASURED;
        };
        let last = earlier.next_back().and_then(measured).unwrap_or(usual);
        OF_RIVAL * last.clamp(usual / 2.0, usual)
    }

    /// The start of Cairn's slice is excused if the rival was below the floor just before, and left a backlog. The requests that queued
    /// behind that backlog take about as long again.
    fn excused_ms(&self, slice: usize, floor: f64) -> u64 {
        let was_below = |before: &&RivalSlice| before.end.share().is_some_and(|share| share < floor);
        (self.rival.get(&slice).filter(was_below)).map_or(0, |before| before.backlog_ms.saturating_mul(2))
    }
}

/// The requests of a window and their floor, if they are clearly below it. Each third must be, so that one burst isn't enough.
fn clearly_below(sums: &[Sum], is_shortest: bool) -> Option<(Count, f64)> {
    let edge = |third: usize| sums[(sums.len() - 1) * third / 3];
    let all = edge(3).count - edge(0).count;
    let (share, floor) = (
        all.share()?,
        ((edge(3).wanted - edge(0).wanted) / all.requests as f64).min(1.0),
    );
    let allowance = if is_shortest {
        BURST_ALLOWANCE.min((1.0 - floor) / 2.0)
    } else {
        0.0
    };
    let is_below = |third: usize| {
        let share = (edge(third + 1).count - edge(third).count).share();
        share.is_some_and(|share| share < floor - allowance)
    };
    ((0..3).all(is_below) && all.requests as f64 * divergence(share, floor) > SURPRISE).then_some((all, floor))
}

/// The Kullback-Leibler divergence between two shares.
fn divergence(seen: f64, expected: f64) -> f64 {
    let term = |seen: f64, expected: f64| if seen > 0.0 { seen * (seen / expected).ln() } else { 0.0 };
    term(seen, expected) + term(1.0 - seen, 1.0 - expected)
}
