//! The response of the signal to steps of the load, the SLOs and the fleet.

use super::arrivals::{Arrival, Arrivals, SentPrompt, Workload};
use super::sizing::{WorkerModel, size};
use crate::{DEFAULT_SPEEDS, Micros, Sizing, Speeds, Targets};

const WORKER: WorkerModel = WorkerModel {
    speeds: DEFAULT_SPEEDS,
    slots: f64::INFINITY,
    capacity_tokens: f64::INFINITY,
    ranks: 1.0,
    spends_slack: false,
};

/// Single requests whose prefill takes 140 ms. An idle worker takes 16.1 ms for each later token.
fn load(per_s: f64) -> Workload {
    Workload {
        per_s,
        in_progress: 0.0,
        prefills: vec![(1.0, 2_000.0)],
        prompt_tokens: 2_000.0,
        own_tokens: 2_000.0,
        own_tokens_squared: 4e6,
        output_tokens: 200.0,
        later_share: 0.0,
        pause_s: 0.0,
    }
}

/// 0 stands for no SLO.
fn targets(first_ms: u64, output_ms: u64) -> Targets {
    let target = |ms: u64| (ms > 0).then(|| Micros::from_ms(ms));
    Targets {
        first_token: target(first_ms),
        output_token: target(output_ms),
        ..Targets::default()
    }
}

fn sized(load: &Workload, first_ms: u64, output_ms: u64) -> Sizing {
    size(load, &WORKER, None, targets(first_ms, output_ms))
}

#[track_caller]
fn assert_near(value: f64, expected: f64) {
    assert!((value / expected - 1.0).abs() < 0.03, "{value} instead of {expected}");
}

/// Workers that `load(100.0)` keeps 85 % busy: 140 ms of prefill, and 199 steps of 0.143 ms.
const CARRYING: f64 = 100.0 * (0.14 + 199.0 * 0.000_143) / 0.85;

fn arrival(at: Micros) -> Arrival {
    Arrival {
        at,
        count: 1.0,
        work: 2_000,
        prompt: Some(SentPrompt {
            tokens: 2_000,
            own_tokens: 2_000,
            pause: None,
        }),
    }
}

#[test]
fn signal_follows_steps_of_the_rate_without_overshoot() {
    let mut arrivals = Arrivals::new(Micros(0));
    let mut second = 0;
    let mut play = |per_s: u64| -> Vec<f64> {
        let signals = (0..300).map(|_| {
            for request in 0..per_s {
                let now = Micros(second * 1_000_000 + request * 1_000_000 / per_s);
                arrivals.add(now, &arrival(now));
                arrivals.add_response(now, 200);
            }
            second += 1;
            let load = arrivals.workload(Micros(second * 1_000_000), []).unwrap();
            sized(&load, 2_000, 40).workers
        });
        signals.collect()
    };
    let start = play(20);
    let up = play(60);
    let down = play(20);
    let [low, high] = [20.0, 60.0].map(|per_s| sized(&load(per_s), 2_000, 40).workers);
    assert_near(start[10], low);
    assert!(up.is_sorted() && down.iter().rev().is_sorted());
    assert_near(up[59], low + 0.63 * (high - low));
    assert_near(up[299], high);
    assert_near(down[299], low);
}

#[test]
fn requests_count_alike_whether_they_still_wait_or_were_sent() {
    let mut before = Arrivals::new(Micros(0));
    let now = Micros::from_ms(100_000);
    assert!(before.workload(now, []).is_none());
    (0..20).for_each(|_| before.add_response(now, 200));
    let waiting = || (0..1_000).map(|number| arrival(Micros::from_ms(100 * number)));
    let mut after = before.clone();
    waiting().for_each(|arrival| after.add(now, &arrival));
    assert_near(before.workload(now, waiting()).unwrap().per_s, 10.0);
    assert_near(after.workload(now, []).unwrap().per_s, 10.0);
}

#[test]
fn conversations_need_the_same_however_fast_the_fleet_answers() {
    let with_responses_of = |response_s: f64| {
        let per_s = 1_000.0 / (5.0 + response_s);
        let load = Workload {
            in_progress: per_s * response_s,
            later_share: 1.0,
            pause_s: 5.0,
            ..load(per_s)
        };
        sized(&load, 2_000, 40).workers
    };
    assert_near(with_responses_of(120.0), with_responses_of(3.5));
}

#[test]
fn backlog_of_two_minutes_doubles_the_signal() {
    let behind = Workload {
        in_progress: 100.0 * (120.0 + 7.0),
        ..load(100.0)
    };
    let [behind, level] = [behind, load(100.0)].map(|load| sized(&load, 2_000, 40).workers);
    assert_near(behind, 2.0 * level);
}

#[test]
fn tighter_targets_need_more_workers_up_to_a_bound() {
    let by_output = [1_000, 80, 40, 30, 25, 15, 1].map(|ms| sized(&load(100.0), 0, ms));
    let workers = by_output.map(|sizing| sizing.workers);
    assert!(workers[..5].is_sorted_by(|a, b| a < b), "{workers:?}");
    assert_near(workers[0], CARRYING);
    assert_near(workers[5], 5.0 * CARRYING);
    assert_near(workers[6], 5.0 * CARRYING);
    let least = by_output.map(|sizing| sizing.least_output_token.map(|time| time.0 / 1_000));
    assert_eq!(least, [None, None, None, None, None, Some(16), Some(16)]);

    // Short prompts hardly wait, but each takes a step of the whole batch.
    let short = Workload {
        prefills: vec![(1.0, 50.0)],
        ..load(1_000.0)
    };
    let [loose, tight] = [5_000, 50].map(|ms| sized(&short, ms, 0));
    assert!(
        tight.workers > 1.2 * loose.workers && tight.least_first_token.is_none(),
        "{tight:?} {loose:?}"
    );
}

#[test]
fn prompts_that_no_fleet_serves_in_time_are_reported_and_add_few_workers() {
    let sizing = sized(&load(100.0), 100, 0);
    assert_near(sizing.least_first_token.unwrap().ms(), 164.0);
    assert!((CARRYING..1.5 * CARRYING).contains(&sizing.workers), "{sizing:?}");
}

#[test]
fn slots_and_memory_limit_the_batch() {
    let with = |slots, capacity_tokens| {
        let worker = WorkerModel {
            slots,
            capacity_tokens,
            ..WORKER
        };
        size(&load(100.0), &worker, None, targets(10_000, 0)).workers
    };
    // A response takes at least 3.3 s.
    assert!(with(4.0, f64::INFINITY) > 100.0 * 3.3 / 4.0);
    assert_near(with(f64::INFINITY, 4.0 * 2_100.0), with(4.0, f64::INFINITY));
}

#[test]
fn each_role_follows_its_own_part_of_the_load() {
    let roles = |load: &Workload| size(load, &WORKER, Some(&WORKER), targets(10_000, 40)).by_role.unwrap();
    let with = |work, output_tokens| Workload {
        prefills: vec![(1.0, work)],
        output_tokens,
        ..load(100.0)
    };
    let [prefill, decode] = roles(&load(100.0));
    assert_near(prefill, 100.0 * 0.14 / 0.85);
    let [longer_prompts, longer_responses] = [with(4_000.0, 200.0), with(2_000.0, 400.0)].map(|load| roles(&load));
    assert_near(longer_prompts[0], 2.0 * prefill);
    assert_near(longer_prompts[1], decode);
    assert_near(longer_responses[0], prefill);
    assert_near(longer_responses[1], 2.0 * decode);
}

#[test]
fn conversations_need_no_further_prefill_workers() {
    let [single, turns] = [0.0, 0.9].map(|later_share| {
        let load = Workload {
            prefills: vec![(0.9, 2_000.0), (0.1, 60_000.0)],
            pause_s: 1e9,
            later_share,
            ..load(40.0)
        };
        size(&load, &WORKER, Some(&WORKER), targets(10_000, 40))
            .by_role
            .unwrap()[0]
    });
    assert_near(turns, single);
}

#[test]
fn rare_long_prompts_need_more_memory_on_decode_workers() {
    let worker = WorkerModel {
        capacity_tokens: 102_000.0,
        ..WORKER
    };
    let [even, uneven] = [2_000.0, 22_000.0].map(|size_biased| {
        let load = Workload {
            own_tokens_squared: 2_000.0 * size_biased,
            ..load(100.0)
        };
        size(&load, &worker, Some(&worker), targets(10_000, 0)).by_role.unwrap()[1]
    });
    assert!((1.1..1.3).contains(&(uneven / even)), "{even} {uneven}");
}

#[test]
fn empty_and_extreme_loads_give_finite_numbers() {
    for (per_s, tokens) in [(0.0, 0.0), (1e9, 0.0), (1e9, 1e18), (1e-300, 1.0)] {
        let load = Workload {
            prefills: vec![(1.0, tokens)],
            prompt_tokens: tokens,
            output_tokens: tokens.min(4e9),
            later_share: 1.0,
            ..load(per_s)
        };
        for prefill in [None, Some(&WORKER)] {
            let sizing = size(&load, &WORKER, prefill, targets(1, 1));
            assert!(sizing.workers.is_finite() && sizing.workers >= 0.0, "{sizing:?}");
        }
    }
}

#[test]
fn higher_share_needs_more_workers() {
    let [low, usual, high] = ["0.6", "0.9", "0.99"].map(|share| {
        let targets = Targets {
            share: share.parse().unwrap(),
            ..targets(2_000, 30)
        };
        size(&load(100.0), &WORKER, None, targets).workers
    });
    assert!(low < usual && usual < high, "{low} {usual} {high}");
    assert_eq!(usual, sized(&load(100.0), 2_000, 30).workers);
}

#[test]
fn group_needs_more_ranks_than_independent_ones_and_fewer_than_engines() {
    let needed = |ranks, expert_ns_per_token, output_ms| {
        let speeds = Speeds {
            expert_ns_per_token,
            ..DEFAULT_SPEEDS
        };
        size(
            &load(100.0),
            &WorkerModel {
                speeds,
                ranks,
                ..WORKER
            },
            None,
            targets(5_000, output_ms),
        )
        .workers
    };
    // Each prefill stalls the responses of eight ranks, but some prefills share a stall.
    let [alone, group] = [1.0, 8.0].map(|ranks| needed(ranks, 0, 40));
    assert!((3.0 * alone..7.0 * alone).contains(&group), "{alone} {group}");
    // Without a TPOT SLO, all ranks can prefill at once.
    assert!(needed(8.0, 0, 0) < 2.0 * CARRYING, "{}", needed(8.0, 0, 0));
    assert!(needed(8.0, 10_000, 0) > needed(8.0, 0, 0));
}
