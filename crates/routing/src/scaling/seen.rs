//! A floor on a pool's size from observed load and SLO misses, independent of the estimate.
//!
//! The estimate knows only the responses that have ended, and only the engines that the model describes. If too many
//! requests are late, the pool was too small. The floor builds on the smallest recent size, because a backlog outlasts
//! the shortage.

use std::collections::VecDeque;

use super::sizing::{CATCH_UP_S, GROWTH_MAX, USE_MAX};
use crate::average::DecayingSum;
use crate::{Micros, Targets, Times};

/// Averaging time of the share of late requests, in seconds.
const MEMORY_S: u64 = 60;
/// New workers count after this time. By then the backlog is cleared, and the late requests are mostly forgotten.
const SETTLING: Micros = Micros::from_ms(1_000 * (CATCH_UP_S as u64 + 2 * MEMORY_S));
/// Minimum number of late requests that counts as evidence.
const LATE_MIN: f64 = 5.0;
/// Minimum number of requests within the SLOs that counts as evidence.
const IN_TIME_MIN: f64 = 20.0;
/// Queue wait that shows a shortage, even without a TTFT SLO or with a longer SLO.
const WAIT_MAX: Micros = Micros::from_ms(10_000);

/// The wait in the queue from which a request counts as late.
pub(super) fn longest_wait(targets: Targets) -> Micros {
    targets.first_token.unwrap_or(WAIT_MAX).min(WAIT_MAX)
}

/// Whether a request has met the SLOs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Punctuality {
    InTime,
    LateFirstToken,
    SlowTokens,
}

impl Punctuality {
    /// `None` if the times don't tell. Without a stream, only the sum of both SLOs can be checked.
    pub(super) fn of(waited: Micros, times: &Times, targets: Targets) -> Option<Self> {
        let exceeds = |time: Option<Micros>, target: Option<Micros>| time.zip(target).is_some_and(|(t, most)| t > most);
        if exceeds(
            Some(waited.plus(times.first_token.unwrap_or_default())),
            targets.first_token,
        ) {
            return Some(Self::LateFirstToken);
        }
        let is_slow = match times.first_token {
            Some(_) => exceeds(times.output_token, targets.output_token),
            None => {
                let later = targets.output_token?.0.saturating_mul(times.output_tokens?.into());
                waited.plus(times.whole) > targets.first_token.unwrap_or(WAIT_MAX).plus(Micros(later))
            }
        };
        Some(if is_slow { Self::SlowTokens } else { Self::InTime })
    }
}

/// A pool at this moment. Arrays have the workers that only prefill, and then the others.
#[derive(Clone, Copy, Debug)]
pub(super) struct Present {
    /// The workers that the load keeps busy, and at least one engine's ranks.
    pub(super) busy: [f64; 2],
    /// The workers that the estimate asks for.
    pub(super) estimated: [f64; 2],
    /// The workers whose slots or memory the running responses fill.
    pub(super) places: f64,
    /// Requests that have been in this router's queue for more than the [`longest_wait`].
    pub(super) overdue: f64,
    /// Whether enough workers would meet the SLOs.
    pub(super) is_in_reach: bool,
}

impl Present {
    /// The role that has too few workers. The missed SLO points to a `suspect`, but can mislead: first tokens also wait
    /// for a slot on a decode worker, and prefills slow decode workers down.
    fn short_role(&self, suspect: usize, workers: [f64; 2]) -> usize {
        let is_tight = |role: usize| self.estimated[role] >= USE_MAX * workers[role];
        let other = 1 - suspect;
        if is_tight(other) && !is_tight(suspect) {
            other
        } else {
            suspect
        }
    }
}

/// A pool's observed SLO attainment and recent sizes.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    /// Recent requests for each [`Punctuality`].
    requests: [DecayingSum<MEMORY_S>; 3],
    /// The worker counts within the last [`SETTLING`], each with the time last seen.
    workers: VecDeque<(Micros, [u32; 2])>,
}

impl Seen {
    pub(super) fn add(&mut self, now: Micros, punctuality: Punctuality) {
        self.requests[punctuality as usize].add(now, 1.0);
    }

    pub(super) fn note_workers(&mut self, now: Micros, workers: [u32; 2]) {
        self.workers
            .retain(|(at, earlier)| now.since(*at) < SETTLING && *earlier != workers);
        self.workers.push_back((now, workers));
    }

    /// Whether enough requests have lately met the SLOs, which proves the SLOs attainable.
    pub(super) fn meets(&self, now: Micros, targets: Targets) -> bool {
        let [in_time, late_first, slow] = self.requests(now);
        let allowed = targets.share.late() * (in_time + late_first + slow);
        in_time >= IN_TIME_MIN && late_first + slow <= allowed
    }

    /// The fewest workers of each role.
    pub(super) fn floor(&self, now: Micros, present: &Present, targets: Targets) -> [f64; 2] {
        let least = |role: usize| self.workers.iter().map(|(_, workers)| workers[role]).min();
        let settled = [0, 1].map(|role| f64::from(least(role).unwrap_or(0)));
        let is_full = present.places >= USE_MAX * settled[1];
        let mut floor = [0.0, present.places.min(settled[1])];
        let [in_time, late_first, slow] = self.requests(now);
        // While no fleet size would meet the SLOs, only waits for slots or memory show a shortage.
        let [late_first, slow] = match (present.is_in_reach, is_full) {
            (true, _) => [late_first + present.overdue, slow],
            (false, true) => [present.overdue, 0.0],
            (false, false) => return floor,
        };
        let late = late_first + slow;
        let allowed = targets.share.late();
        // Some prompts are too long for any fleet, so a pool of the right size can have more late requests than allowed.
        let is_short = late > (2.0 * allowed).min((1.0 + allowed) / 2.0) * (late + in_time);
        if late >= LATE_MIN && (is_short || (is_full && present.overdue >= LATE_MIN)) {
            let role = match settled[0] == 0.0 || is_full {
                true => 1,
                false => present.short_role(usize::from(slow > late_first), settled),
            };
            let growth = 1.0 + (late / (late + in_time) - allowed).max(allowed);
            // Cap the growth: if workers are mostly idle, more workers won't help.
            floor[role] = floor[role].max((growth * settled[role]).min(GROWTH_MAX * present.busy[role]));
        }
        floor
    }

    fn requests(&self, now: Micros) -> [f64; 3] {
        self.requests.map(|requests| requests.get(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUSY: Present = Present {
        busy: [4.0; 2],
        estimated: [4.0; 2],
        places: 0.0,
        overdue: 0.0,
        is_in_reach: true,
    };

    fn second(number: u64) -> Micros {
        Micros::from_ms(1_000 * number)
    }

    /// A minute in which a fixed share of the requests has a `punctuality`.
    fn minute(workers: [u32; 2], one_of: u64, punctuality: Punctuality) -> Seen {
        let mut seen = Seen::default();
        seen.note_workers(second(60), workers);
        for number in 0..600 {
            seen.add(
                second(60),
                if number % one_of == 0 {
                    punctuality
                } else {
                    Punctuality::InTime
                },
            );
        }
        seen
    }

    fn floor(seen: &Seen, present: Present) -> [f64; 2] {
        seen.floor(second(60), &present, Targets::default())
            .map(|workers| (workers * 10.0).round() / 10.0)
    }

    #[test]
    fn late_requests_ask_for_more_of_the_role_that_is_short() {
        let [first, slow] = [Punctuality::LateFirstToken, Punctuality::SlowTokens];
        assert_eq!(floor(&minute([0, 10], 8, first), BUSY), [0.0, 0.0]);
        assert_eq!(floor(&minute([0, 10], 2, first), BUSY), [0.0, 14.0]);
        assert_eq!(floor(&minute([5, 10], 2, first), BUSY), [7.0, 0.0]);
        assert_eq!(floor(&minute([5, 10], 2, slow), BUSY), [0.0, 14.0]);
        assert_eq!(
            floor(&minute([5, 10], 2, first), Present { places: 9.0, ..BUSY }),
            [0.0, 14.0]
        );
    }

    #[test]
    fn role_with_spare_workers_does_not_grow_while_the_other_is_tight() {
        let [first, slow] = [Punctuality::LateFirstToken, Punctuality::SlowTokens];
        assert_eq!(floor(&minute([10, 2], 2, first), BUSY), [0.0, 2.8]);
        assert_eq!(floor(&minute([2, 10], 2, slow), BUSY), [2.8, 0.0]);
        assert_eq!(floor(&minute([4, 2], 2, first), BUSY), [5.6, 0.0]);
    }

    #[test]
    fn targets_that_are_met_are_in_reach_for_a_while() {
        let meets = |one_of, at| minute([0, 1], one_of, Punctuality::SlowTokens).meets(second(at), Targets::default());
        assert_eq!([meets(20, 60), meets(5, 60), meets(20, 600)], [true, false, false]);
    }

    #[test]
    fn misses_that_no_fleet_prevents_add_a_bounded_number() {
        let seen = minute([0, 100], 1, Punctuality::SlowTokens);
        assert_eq!(floor(&seen, BUSY), [0.0, 20.0]);
        assert_eq!(
            floor(
                &seen,
                Present {
                    is_in_reach: false,
                    ..BUSY
                }
            ),
            [0.0, 0.0]
        );
    }

    #[test]
    fn new_workers_count_once_they_have_had_time_to_help() {
        let mut seen = minute([0, 2], 1, Punctuality::LateFirstToken);
        let mut floor_at = |at| {
            seen.note_workers(second(at), [0, 4]);
            seen.floor(second(at), &BUSY, Targets::default())[1]
        };
        assert_eq!([61, 290, 310].map(&mut floor_at), [3.8, 3.8, 7.6]);
    }

    #[test]
    fn response_without_a_stream_has_the_sum_of_both_targets() {
        let targets = Targets {
            first_token: Some(second(2)),
            output_token: Some(Micros::from_ms(50)),
            ..Targets::default()
        };
        let of = |waited, whole| {
            let times = Times {
                first_token: None,
                output_token: None,
                whole: second(whole),
                output_tokens: Some(100),
            };
            Punctuality::of(second(waited), &times, targets).unwrap()
        };
        let expected = [
            Punctuality::InTime,
            Punctuality::SlowTokens,
            Punctuality::LateFirstToken,
        ];
        assert_eq!([of(1, 6), of(1, 7), of(3, 1)], expected);
    }
}
