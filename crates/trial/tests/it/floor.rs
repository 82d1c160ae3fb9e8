//! When the floor stops a trial.

use cairn_trial::{Design, Outcome, Request, Schedule, Side, Trial};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::support::{design, open, request, side_at};

/// A trial whose first slice is that of `first`.
fn trial(floor: Option<f64>, first: Side, slice_s: u64) -> Trial {
    let mut schedules = (0..).map(|seed| Schedule::new(seed, slice_s * 1_000, 1_200_000).unwrap());
    let schedule = schedules.find(|schedule| schedule.slice_at(0) == Some((0, first)));
    Trial::new(Design { floor, ..design() }, schedule.unwrap())
}

/// The second at which a trial stops. `change` gets each request as one that is in time.
fn stop_s(mut trial: Trial, per_s: u64, mut change: impl FnMut(&mut Request)) -> Option<u64> {
    let mut running: Vec<Request> = Vec::new();
    (1..=1_200).find(|second| {
        for number in 0..per_s {
            let mut one = request(&trial, (second - 1) * 1_000 + number * 1_000 / per_s, true);
            change(&mut one);
            running.push(one);
        }
        let now_ms = second * 1_000;
        (running.extract_if(.., |one| open(one, now_ms).is_none())).for_each(|one| trial.observe(one));
        let open: Vec<Request> = running.iter().filter_map(|one| open(one, now_ms)).collect();
        trial.check_floor(now_ms, &open).is_some()
    })
}

fn delay(request: &mut Request, ttft_ms: f64) {
    (request.ttft_ms, request.end_to_end_ms) = (Some(ttft_ms), ttft_ms + 2_000.0);
}

fn hang(request: &mut Request) {
    (request.ttft_ms, request.end_to_end_ms) = (None, f64::MAX);
}

#[test]
fn any_failure_stops_the_first_slice_within_a_minute() {
    let failures: [fn(&mut Request); 6] = [
        hang,
        |one| (one.streamed, one.ttft_ms, one.end_to_end_ms) = (false, None, f64::MAX),
        |one| one.end_to_end_ms = f64::MAX,
        |one| one.outcome = Outcome::Failed,
        |one| one.tpot_ms = Some(40.0),
        |one| delay(one, 15_000.0),
    ];
    for (number, fail) in failures.into_iter().enumerate() {
        for (floor, slice_s, per_s) in [(None, 300, 1), (Some(0.9), 300, 20), (None, 15, 5), (Some(0.9), 5, 5)] {
            let fail_cairn = |one: &mut Request| {
                if one.side == Side::Cairn {
                    fail(one)
                }
            };
            let stop = stop_s(trial(floor, Side::Cairn, slice_s), per_s, fail_cairn);
            assert!(
                stop.is_some_and(|second| second <= 60),
                "{number} {floor:?} {slice_s}: {stop:?}"
            );
        }
    }
}

#[test]
fn outage_stops_within_seconds_but_a_burst_does_not() {
    let failing = |floor, first, fails: fn(u64) -> bool| {
        stop_s(trial(floor, first, 300), 10, |one| {
            if fails(one.arrival_ms) {
                (one.outcome, one.ttft_ms, one.end_to_end_ms) = (Outcome::Failed, None, 5.0);
            }
        })
    };
    assert_eq!(failing(None, Side::Cairn, |_| true), Some(1));
    assert_eq!(failing(None, Side::Rival, |ms| ms >= 300_000), Some(301));
    assert_eq!(failing(None, Side::Cairn, |ms| ms >= 100_000), Some(103));
    assert_eq!(failing(None, Side::Cairn, |ms| ms / 2_000 == 50), None);
    assert_eq!(failing(None, Side::Cairn, |ms| ms % 500 == 0), None);
    assert_eq!(failing(Some(0.0), Side::Cairn, |_| true), None);
}

#[test]
fn late_collapse_stops_within_a_minute() {
    let mut random = SmallRng::seed_from_u64(1);
    let stop = stop_s(trial(None, Side::Rival, 300), 5, |one| {
        if one.arrival_ms > 500_000 && random.random_bool(0.6) {
            delay(one, 30_000.0);
        }
    });
    assert!(stop.is_some_and(|second| (500..=560).contains(&second)), "{stop:?}");
}

#[test]
fn hang_that_began_with_the_rival_stops_too() {
    for floor in [None, Some(0.9)] {
        let from_100_s = |one: &mut Request| {
            if one.arrival_ms > 100_000 {
                hang(one)
            }
        };
        let stop = stop_s(trial(floor, Side::Rival, 120), 5, from_100_s);
        assert!(stop.is_some_and(|second| second <= 180), "{stop:?}");
    }
}

#[test]
fn small_lasting_shortfall_stops_later() {
    let mut random = SmallRng::seed_from_u64(1);
    let stop = stop_s(trial(Some(0.9), Side::Cairn, 300), 20, |one| {
        one.tpot_ms = Some(if random.random_bool(0.86) { 20.0 } else { 30.0 });
    });
    assert!(stop.is_some_and(|second| second < 300), "{stop:?}");
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn chance_and_short_bursts_stop_nothing() {
    for seed in 0..12 {
        let (mut random, per_s) = (SmallRng::seed_from_u64(seed), 1 + seed % 3 * 3);
        let (floor, chance) = if seed % 2 == 0 { (Some(0.9), 0.92) } else { (None, 0.8) };
        let stop = stop_s(trial(floor, Side::Cairn, 120), per_s, |one| {
            let is_burst = floor.is_none() && one.arrival_ms % 170_000 < 10_000;
            one.tpot_ms = Some(if random.random_bool(chance) && !is_burst {
                20.0
            } else {
                30.0
            });
        });
        assert_eq!(stop, None, "{seed}");
    }
}

#[test]
fn backlog_of_the_rival_is_excused_for_a_while() {
    // From 250 s, the waits are 40 s. Cairn takes over at 300 s, and they end at `until_ms`.
    let with_backlog = |from_ms: u64, until_ms: u64| {
        stop_s(trial(Some(0.9), Side::Rival, 300), 5, |one| {
            if (from_ms..until_ms).contains(&one.arrival_ms) {
                delay(one, 40_000.0);
            }
        })
    };
    assert_eq!(with_backlog(250_000, 370_000), None);
    assert!(with_backlog(250_000, 600_000).is_some_and(|second| second < 440));
    assert!(with_backlog(300_000, 370_000).is_some_and(|second| second < 360));
}

#[test]
fn peak_that_hurts_both_sides_stops_nothing() {
    let stop = stop_s(trial(None, Side::Rival, 60), 10, |one| {
        let in_time = if one.arrival_ms < 120_000 { 50 } else { 100 };
        one.tpot_ms = Some(if one.arrival_ms / 100 * 37 % 100 < in_time {
            20.0
        } else {
            30.0
        });
    });
    assert_eq!(stop, None);
}

#[test]
fn default_floor_follows_the_traffic_before_the_trial() {
    for (before_percent, cairn_percent, stops) in [(30, 30, false), (100, 55, true)] {
        let mut trial = trial(None, Side::Cairn, 300);
        assert_eq!(side_at(&trial, 0), Side::Cairn);
        (0..100).for_each(|number| trial.observe_before(&request(&trial, 0, number < before_percent)));
        let stop = stop_s(trial, 10, |one| {
            let is_in_time = one.arrival_ms / 100 * 37 % 100 < cairn_percent;
            one.tpot_ms = Some(if is_in_time { 20.0 } else { 30.0 });
        });
        assert_eq!(stop.map(|second| second <= 60), stops.then_some(true));
    }
}
