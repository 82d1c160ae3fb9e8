//! What a trial has measured for its standby run, which has no rival to compare with.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::activity::{Activity, ActivityLog};
use crate::floor::{OF_RIVAL, StopCause, WINDOW_S_MAX, WINDOWS};
use crate::peak::PeakLoad;
use crate::report::Report;
use crate::schedule::Side;

const WINDOW_MS: u64 = WINDOW_S_MAX * 1_000;
/// The floor allows this many times the misses of the trial's worst window, because a longer run has worse bursts.
const MISSES_FACTOR: f64 = 1.5;
/// The floor after a trial without a miss.
const FLOOR_MAX: f64 = 0.95;
/// A queue has twice the waiting requests of Cairn's slices, and this many more. One slow request is no queue.
const QUEUE_MIN: f64 = 2.0;
/// Clients still offer the trial's load while they keep this share of its requests in flight.
const IN_FLIGHT_MIN: f64 = 0.95;
/// Throughput has fallen below this share of the trial's.
const THROUGHPUT_MIN: f64 = 0.9;
/// Throughput is judged from this many mean response times after the run's start.
const FIRST_RESPONSES: f64 = 2.0;
/// A loss of throughput must exceed these standard deviations of independent arrivals.
const DEVIATIONS: f64 = 3.0;

/// The load, the waits and the throughput of a trial.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct StandbyReference {
    /// The default floor of the standby run.
    pub(crate) floor: f64,
    /// The rival's SLO attainment.
    pub(crate) attainment: f64,
    /// The highest load for the counted time of one slice.
    pub(crate) peak: PeakLoad,
    /// The load of the whole trial.
    pub(crate) mean: PeakLoad,
    pub(crate) dispersion: [f64; 3],
    /// The counted time of Cairn's slices.
    pub(crate) cairn: Activity,
    /// The mean wait for a first token in the worst window of either side.
    wait_ms_max: f64,
}

impl StandbyReference {
    pub(crate) fn new(report: &Report, log: &ActivityLog) -> Option<Self> {
        let (schedule, attainment) = (&report.schedule, report.all.rival.attainment?);
        // A standby run begins with a switch too, so these windows include the warm-ups.
        let windows = || {
            let times = report
                .counted_times(Side::Cairn)
                .chain(report.counted_times(Side::Rival));
            times.flat_map(|time| log.windows(time.start - schedule.warm_up_ms()..time.end, WINDOW_MS))
        };
        let worst = windows().filter_map(|window| window.count.share()).fold(1.0, f64::min);
        let peak = |ms| PeakLoad::of(ms, log.windows(0..report.elapsed_ms, ms));
        Some(Self {
            floor: (FLOOR_MAX - MISSES_FACTOR * (1.0 - worst))
                .max(report.design.floor.unwrap_or(OF_RIVAL * attainment)),
            attainment,
            peak: peak(schedule.counted_ms()),
            mean: peak(report.elapsed_ms),
            dispersion: log.dispersion(),
            cairn: report.counted_times(Side::Cairn).map(|time| log.sum(time)).sum(),
            wait_ms_max: windows().map(|window| window.wait_ms()).fold(0.0, f64::max),
        })
    }

    /// The time that [`Self::find_overload`] reads.
    pub(crate) fn watched_time(now_ms: u64) -> Range<u64> {
        now_ms.saturating_sub(WINDOW_MS * WINDOWS[WINDOWS.len() - 1] as u64)..now_ms
    }

    /// Finds an overload that the SLO attainment doesn't show, and returns its window. Each third of the window must show it.
    pub(crate) fn find_overload(&self, log: &ActivityLog, now_ms: u64) -> Option<(StopCause, Activity)> {
        WINDOWS.into_iter().find_map(|multiple| {
            let third_ms = WINDOW_MS * multiple as u64 / 3;
            let from_ms = now_ms.checked_sub(3 * third_ms)?;
            let thirds = [0, 1, 2].map(|at| log.sum(from_ms + at * third_ms..from_ms + (at + 1) * third_ms));
            let all: Activity = thirds.into_iter().sum();
            // Chance shrinks with the root of a window's length.
            let tolerance = 1.0 / (multiple as f64).sqrt();
            let (served, usual) = (all.per_s(all.completed[0]), self.cairn.per_s(self.cairn.completed[0]));
            let is_clear = usual - served > DEVIATIONS * (usual * all.per_s(1)).sqrt();
            // The log lacks the responses to requests from before the run, so its beginning has too few completions.
            let is_complete = from_ms as f64 >= FIRST_RESPONSES * self.cairn.response_ms();
            let cause =
                if is_complete && is_clear && thirds.iter().all(|third| self.has_lost_throughput(third, tolerance)) {
                    StopCause::Throughput {
                        requests_per_s: served,
                        trial_requests_per_s: usual,
                    }
                } else if thirds.iter().all(|third| self.has_queue(third, tolerance)) {
                    StopCause::Queue {
                        wait_ms: all.wait_ms(),
                        trial_wait_ms: self.wait_ms_max,
                    }
                } else {
                    return None;
                };
            Some((cause, all))
        })
    }

    /// A quiet hour has fewer requests in flight, and larger requests have more tokens. Only a slower fleet has neither.
    fn has_lost_throughput(&self, now: &Activity, tolerance: f64) -> bool {
        let usual = &self.cairn;
        let mut work = now.completed.into_iter().zip(usual.completed);
        now.in_flight() >= IN_FLIGHT_MIN * usual.in_flight()
            && now.response_ms() > (1.0 + tolerance / 3.0) * usual.response_ms()
            && work.all(|(done, before)| now.per_s(done) <= THROUGHPUT_MIN * usual.per_s(before))
    }

    /// A standing queue means that the engines limit the throughput, whether or not its requests are late yet.
    fn has_queue(&self, now: &Activity, tolerance: f64) -> bool {
        let allowed_ms = self.wait_ms_max + tolerance * self.wait_ms_max.max(self.cairn.response_ms());
        now.wait_ms() > allowed_ms && now.waiting() > 2.0 * self.cairn.waiting() + QUEUE_MIN
    }
}
