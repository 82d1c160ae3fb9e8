//! Which requests and pairs count, and as what.

use cairn_trial::{Outcome, Request, Side, Slo, Trial, TrialState};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::support::{SLICE_MS, complete, design, filled, open, request, steady, trial};

fn is_met(change: impl FnOnce(&mut Request)) -> bool {
    let mut trial = trial(design(), 1, 1);
    let mut request = request(&trial, 30_000, true);
    change(&mut request);
    trial.observe(request);
    let all = complete(&trial).all;
    assert_eq!(all.cairn.requests + all.rival.requests, 1);
    all.cairn.met + all.rival.met == 1
}

#[test]
fn request_must_end_well_within_both_slos() {
    assert!(is_met(|one| (one.ttft_ms, one.tpot_ms) = (Some(10_000.0), Some(25.0))));
    assert!(!is_met(|one| one.ttft_ms = Some(10_001.0)));
    assert!(!is_met(|one| one.tpot_ms = Some(25.1)));
    for outcome in [Outcome::Failed, Outcome::Abandoned, Outcome::Open] {
        assert!(!is_met(|one| one.outcome = outcome));
    }
}

#[test]
fn whole_response_is_judged_by_its_end() {
    for (ms, expected) in [(12_500.0, true), (12_501.0, false)] {
        let whole =
            |one: &mut Request| (one.streamed, one.ttft_ms, one.tpot_ms, one.end_to_end_ms) = (false, None, None, ms);
        assert_eq!(is_met(whole), expected);
    }
}

#[test]
fn request_can_have_its_own_slos() {
    let slo = Some(Slo {
        ttft_ms: Some(60_000.0),
        tpot_ms: None,
    });
    for (ttft_ms, expected) in [(50_000.0, true), (70_000.0, false)] {
        assert_eq!(is_met(|one| (one.slo, one.ttft_ms) = (slo, Some(ttft_ms))), expected);
    }
}

#[test]
fn warm_up_and_later_arrivals_do_not_count() {
    let mut trial = filled(trial(design(), 1, 4), |_, at| if at < SLICE_MS / 4 { 0 } else { 100 });
    trial.observe(request(&trial, 8 * SLICE_MS + 30_000, false));
    let all = complete(&trial).all;
    assert_eq!(
        [all.cairn.requests, all.cairn.met, all.rival.requests, all.rival.met],
        [3_600; 4]
    );
}

#[test]
fn excluded_pairs_are_dropped_and_named() {
    let mut trial = steady(design(), 8, 90, 90);
    trial.exclude(3 * SLICE_MS, 6 * SLICE_MS, "the fleet changed");
    trial.exclude(15 * SLICE_MS, u64::MAX, "a router was missing");
    let report = complete(&trial);
    assert_eq!((report.pairs_counted, report.all.cairn.requests), (4, 3_600));
    assert!(report.text().contains("Pairs 2 to 4 don't count: the fleet changed."));
    assert!(report.text().contains("Pair 8 doesn't count: a router was missing."));
}

#[test]
fn pair_with_many_requests_off_schedule_is_dropped() {
    for (count, pairs) in [(10, 4), (200, 3)] {
        let mut trial = steady(design(), 4, 90, 90);
        let mut stray = request(&trial, 30_000, true);
        stray.side = if stray.side == Side::Cairn {
            Side::Rival
        } else {
            Side::Cairn
        };
        (0..count).for_each(|_| trial.observe(stray.clone()));
        assert_eq!(complete(&trial).pairs_counted, pairs);
    }
}

#[test]
fn pair_waits_until_its_requests_can_be_judged() {
    let (trial, end_ms) = (steady(design(), 2, 100, 100), 4 * SLICE_MS);
    let mut hanging = request(&trial, end_ms - 1_000, false);
    (hanging.ttft_ms, hanging.end_to_end_ms) = (None, f64::MAX);
    let at = |now_ms| {
        let report = trial.report(
            now_ms,
            &TrialState::Running,
            &vec![open(&hanging, now_ms).unwrap(); 100],
        );
        let missed = [report.all.cairn, report.all.rival].map(|side| side.requests - side.met);
        (report.pairs_counted, report.pairs_pending, missed[0] + missed[1])
    };
    assert_eq!(
        [at(end_ms - 1), at(end_ms), at(end_ms + 10_000)],
        [(1, 0, 0), (1, 1, 0), (2, 0, 100)]
    );
}

fn random_request(trial: &Trial, random: &mut SmallRng) -> Request {
    let mut one = request(trial, random.random_range(0..trial.schedule().duration_ms()), true);
    one.ttft_ms = Some(10_f64.powf(random.random_range(3.5..4.1)));
    one.prompt_tokens = if random.random_bool(0.1) { 40_000 } else { 1_000 };
    one.outcome = if random.random_bool(0.02) {
        Outcome::Failed
    } else {
        Outcome::Done
    };
    one.class = random.random_bool(0.3).then(|| "batch".into());
    one
}

#[test]
fn figures_match_the_requests_in_any_order() {
    let (mut random, empty) = (SmallRng::seed_from_u64(1), trial(design(), 1, 4));
    let mut requests: Vec<Request> = (0..10_000).map(|_| random_request(&empty, &mut random)).collect();
    let report_of = |requests: &[Request]| {
        let mut trial = empty.clone();
        requests.iter().for_each(|one| trial.observe(one.clone()));
        let stored = serde_json::to_string(&trial).unwrap();
        complete(&serde_json::from_str(&stored).unwrap())
    };
    let report = report_of(&requests);
    requests.shuffle(&mut random);
    assert_eq!(report, report_of(&requests));

    requests.retain(|one| one.side == Side::Cairn && one.arrival_ms % SLICE_MS >= SLICE_MS / 4);
    let count = |of: fn(&Request) -> bool| requests.iter().filter(|one| of(one)).count() as u64;
    let (cairn, long) = (&report.all.cairn, report.long_prompts.unwrap());
    assert_eq!(
        cairn.met,
        count(|one| one.outcome == Outcome::Done && one.ttft_ms <= Some(1e4))
    );
    assert_eq!(
        (cairn.failed, cairn.cached_share.is_some()),
        (count(|one| one.outcome == Outcome::Failed), true)
    );
    assert_eq!(long.name, "prompts from 32,768 tokens");
    assert_eq!(long.sides.cairn.requests, count(|one| one.prompt_tokens > 1_000));
    assert_eq!(report.classes[1].sides.cairn.requests, count(|one| one.class.is_some()));
    let mut times: Vec<f64> = requests.iter().filter_map(|one| one.ttft_ms).collect();
    times.sort_by(f64::total_cmp);
    assert!((cairn.ttft_ms.unwrap().p90 / times[times.len() * 9 / 10] - 1.0).abs() < 0.012);
}

#[test]
fn state_does_not_grow_with_requests_classes_or_notes() {
    let mut trial = trial(design(), 1, 1);
    let mut size_after = |numbers: std::ops::Range<u64>| {
        for number in numbers {
            let mut one = request(&trial, number * 997 % (2 * SLICE_MS), true);
            one.class = Some(number.to_string());
            trial.note(&number.to_string());
            trial.observe(one);
        }
        serde_json::to_string(&trial).unwrap().len()
    };
    let (small, large) = (size_after(0..2_000), size_after(2_000..40_000));
    assert!(large < small * 11 / 10, "{small} {large}");
}

#[test]
fn absurd_values_give_a_report() {
    let (mut random, mut trial) = (SmallRng::seed_from_u64(2), trial(design(), 1, 4));
    let mut open = Vec::new();
    for number in 0..2_000 {
        let mut one = random_request(&trial, &mut random);
        let mut time = || [0.0, -5.0, f64::NAN, f64::INFINITY, 1e300][random.random_range(0..5)];
        (one.ttft_ms, one.tpot_ms, one.end_to_end_ms) = (Some(time()), Some(time()), time());
        let mut count = || [0, 1, u64::MAX][random.random_range(0..3)];
        (one.prompt_tokens, one.cached_tokens, one.output_tokens) = (count(), Some(count()), count());
        if number % 100 == 0 {
            one.outcome = Outcome::Open;
            open.push(one);
        } else {
            trial.observe(one);
        }
    }
    let _ = trial.check_floor(u64::MAX, &open);
    let report = trial.report(u64::MAX, &TrialState::Complete, &open);
    assert!(report.pairs_counted > 0 && !(report.text() + &report.html()).contains("NaN"));
}
