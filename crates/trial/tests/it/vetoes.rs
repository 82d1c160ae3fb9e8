//! Evidence that overrules a good interval, changes of the fleet, and trials that can't reach a verdict.

use cairn_trial::{Obstacle, Report, Request, Schedule, Side, Trial, TrialState, Verdict};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::support::{SLICE_MS, complete, design, request, side_at, steady, trial, waiting};

/// A trial without a miss. `load` gives the gap to the next request and the TTFT, in ms.
fn in_time(load: impl Fn(Side, u64) -> (u64, u64)) -> Report {
    let (mut trial, mut at) = (trial(design(), 1, 8), 0);
    while at < 16 * SLICE_MS {
        let (gap_ms, ttft_ms) = load(side_at(&trial, at), at);
        trial.observe(waiting(&trial, at, ttft_ms));
        at += gap_ms;
    }
    complete(&trial)
}

#[test]
fn less_work_vetoes_only_if_cairn_is_slower() {
    let with = |cairn| in_time(|side, _| if side == Side::Cairn { cairn } else { (100, 500) });
    let report = with((125, 1_500));
    assert!(report.conclusion().contains("fewer requests"), "{}", report.text());
    assert_eq!(
        (report.obstacle, report.standby_reference),
        (Some(Obstacle::LessWork), None)
    );
    assert_eq!(
        [with((108, 500)).verdict, with((100, 1_500)).verdict],
        [Verdict::AsGood; 2]
    );
}

/// A stream whose length is random, with a mean of 500 tokens.
fn of_random_length(trial: &Trial, at: u64, random: &mut SmallRng) -> Request {
    let tokens = 1.0 - 500.0 * (1.0 - random.random::<f64>()).ln();
    let tpot_ms = if side_at(trial, at) == Side::Cairn { 22.0 } else { 20.0 };
    Request {
        tpot_ms: Some(tpot_ms),
        end_to_end_ms: 100.0 + tokens * tpot_ms,
        output_tokens: tokens as u64,
        ..waiting(trial, at, 100)
    }
}

#[test]
fn less_work_shows_through_random_response_lengths() {
    let vetoes = |is_closed: bool| {
        let is_vetoed = |seed: &u64| {
            let mut random = SmallRng::seed_from_u64(*seed);
            let mut trial = Trial::new(design(), Schedule::new(*seed, 150_000, 2_400_000).unwrap());
            for _client in 0..10 {
                let mut at = 0;
                while at < 2_400_000 {
                    let one = of_random_length(&trial, at, &mut random);
                    let unrelated_ms = -13_000.0 * (1.0 - random.random::<f64>()).ln();
                    at += if is_closed {
                        one.end_to_end_ms + 3_000.0
                    } else {
                        unrelated_ms
                    } as u64;
                    trial.observe(one);
                }
            }
            complete(&trial).obstacle == Some(Obstacle::LessWork)
        };
        (0..40).filter(is_vetoed).count()
    };
    // Clients that wait get 7 % less from Cairn.
    let [closed, open] = [true, false].map(vetoes);
    assert!(closed >= 36 && open <= 4, "{closed} {open}");
}

#[test]
fn growing_waits_allow_a_standby_run_after_a_clear_lead() {
    let report = in_time(|side, at| match side {
        Side::Cairn => (100, at % SLICE_MS / 10),
        Side::Rival => (100, if at % 1_000 == 0 { 11_000 } else { 500 }),
    });
    assert_eq!(report.obstacle, Some(Obstacle::GrowingWaits));
    assert!(report.standby_reference.is_some());
}

#[test]
fn waits_that_grow_within_the_slo_veto() {
    let report = in_time(|side, at| (100, if side == Side::Cairn { at % SLICE_MS / 10 } else { 500 }));
    assert_eq!(
        (report.obstacle, report.standby_reference),
        (Some(Obstacle::GrowingWaits), None)
    );
}

#[test]
fn backlog_that_builds_in_the_warm_up_vetoes() {
    let report = in_time(|side, _| (100, if side == Side::Cairn { 8_000 } else { 500 }));
    assert_eq!(report.obstacle, Some(Obstacle::GrowingWaits));
}

#[test]
fn peak_vetoes_unless_cairn_was_measured_in_it() {
    assert_eq!(side_at(&trial(design(), 1, 8), 0), Side::Cairn);
    let unseen = Some(Obstacle::UnseenLoad);
    for (peak_s, obstacle) in [(80..110, unseen), (0..14, unseen), (20..50, None), (10..110, None)] {
        let report = in_time(|_, at| (if peak_s.contains(&(at / 1_000)) { 40 } else { 100 }, 500));
        assert_eq!(report.obstacle, obstacle, "{peak_s:?}");
        assert!(report.standby_reference.is_some());
    }
}

#[test]
fn dropped_pairs_speak_only_against_cairn() {
    for (loser, obstacle) in [(Side::Cairn, Some(Obstacle::BadDroppedPairs)), (Side::Rival, None)] {
        let mut trial = trial(design(), 1, 8);
        for at in (0..16 * SLICE_MS).step_by(100) {
            let is_late = at > 12 * SLICE_MS && side_at(&trial, at) == loser && at % 500 == 0;
            trial.observe(request(&trial, at, !is_late));
        }
        assert!(!complete(&trial).html().contains("dropped pair"));
        trial.exclude(12 * SLICE_MS, u64::MAX, "a router was missing");
        let report = complete(&trial);
        assert_eq!(
            (report.obstacle, report.verdict == Verdict::AsGood),
            (obstacle, obstacle.is_none())
        );
        // Three charts mark two pairs each.
        assert_eq!(report.html().matches("class=\"shade\" x=").count(), 6);
    }
}

#[test]
fn only_a_large_change_within_a_pair_drops_it() {
    let with = |engines: fn(u64) -> u32| {
        let mut trial = steady(design(), 8, 100, 100);
        (0..960).for_each(|second| trial.observe_engines(second * 1_000, engines(second)));
        let report = complete(&trial);
        assert_eq!(report.verdict, Verdict::AsGood);
        (report.pairs_counted, report.design.engines, report.design.spare)
    };
    assert_eq!(with(|second| if second < 60 { 12 } else { 11 }), (8, 11, 2));
    assert_eq!(with(|second| if second % 70 < 20 { 11 } else { 12 }), (8, 12, 3));
    assert_eq!(with(|second| if second < 60 { 12 } else { 16 }), (7, 16, 7));
}

#[test]
fn trial_without_a_chance_of_a_verdict_ends() {
    let last_pair = |trial: &Trial| {
        (0..16).find(|pair| {
            trial
                .report(pair * 2 * SLICE_MS, &TrialState::Running, &[])
                .dead_end()
                .is_some()
        })
    };
    assert_eq!(last_pair(&trial(design(), 1, 16)), Some(4));
    for (pairs, dropped, expected) in [
        (12, 1..12, Some(5)),
        (5, 0..2, Some(2)),
        (8, 0..3, None),
        (12, 4..12, None),
    ] {
        let mut trial = steady(design(), pairs, 100, 100);
        trial.exclude(
            dropped.start * 2 * SLICE_MS,
            dropped.end * 2 * SLICE_MS - 1,
            "a router was missing",
        );
        assert_eq!(last_pair(&trial), expected, "{pairs} {dropped:?}");
    }
}
