//! When a standby run returns the spare engines, and when it advises removing them.

use cairn_trial::{InvalidStandby, Obstacle, Report, Request, Side, Trial, TrialState, Verdict};

use crate::support::{SLICE_MS, complete, open, priced, request, side_at, steady, trial, waiting};

const TRIAL_MS: u64 = 8 * SLICE_MS;

/// The trial has 20 requests a second, with a TTFT of 0.5 s. The report goes through JSON, as with `cairn trial --standby`.
fn standby() -> Trial {
    let report = serde_json::from_value(complete(&steady(priced(), 4, 100, 100)).json()).unwrap();
    Trial::standby(&report, 2 * TRIAL_MS, None).unwrap()
}

/// `load` gives the gap to the next request and the TTFT, in ms.
fn serve(run: Trial, load: impl Fn(u64) -> (u64, u64)) -> Report {
    serve_changed(run, load, |_| {})
}

fn serve_changed(mut run: Trial, load: impl Fn(u64) -> (u64, u64), change: impl Fn(&mut Request)) -> Report {
    let (mut running, mut at) = (Vec::<Request>::new(), 0);
    for now_ms in (1_000..=2 * TRIAL_MS).step_by(1_000) {
        while at < now_ms {
            let (gap_ms, ttft_ms) = load(at);
            let mut request = waiting(&run, at, ttft_ms);
            change(&mut request);
            running.push(request);
            at += gap_ms;
        }
        (running.extract_if(.., |one| open(one, now_ms).is_none())).for_each(|one| run.observe(one));
        let open = Vec::from_iter(running.iter().filter_map(|one| open(one, now_ms)));
        if let Some(stop) = run.check_floor(now_ms, &open) {
            return run.report(now_ms, &TrialState::Stopped(stop), &open);
        }
    }
    running.into_iter().for_each(|one| run.observe(one));
    assert_eq!(
        run.report(2 * TRIAL_MS, &TrialState::Interrupted("Ctrl-C".into()), &[])
            .saving,
        None
    );
    complete(&run)
}

#[test]
fn busy_day_and_quiet_night_confirm_the_saving() {
    let report = serve(standby(), |at| if at < TRIAL_MS { (45, 600) } else { (500, 300) });
    assert!(report.json()["saving"]["monthly"] == 21_900.0 && report.verdict == Verdict::AsGood);
    for document in [report.text(), report.html()] {
        for part in [
            "For 16 min, Cairn served alone on 9 engines, with 3 more on standby.",
            "You can remove 3 engines.",
            "Cairn saves 3 engines with 12 GPUs, or $21,900 in a month",
            "shorter than a day",
        ] {
            assert!(document.contains(part), "{part}\n{document}");
        }
    }
    assert_eq!(Trial::standby(&report, TRIAL_MS, None), Err(InvalidStandby::Repeated));
}

#[test]
fn harm_returns_the_engines_within_a_minute() {
    let kind_of = |harm: fn(u64) -> (u64, u64)| {
        let report = serve(standby(), |at| if at < 300_000 { (50, 500) } else { harm(at) });
        let stop = &report.json()["standby"]["ending"]["cause"];
        assert!(
            (Some(300_000)..Some(360_000)).contains(&stop["at_ms"].as_u64()),
            "{}",
            report.text()
        );
        assert_eq!((report.verdict, report.saving), (Verdict::Stopped, None));
        stop["kind"].clone()
    };
    assert_eq!(
        kind_of(|at| (50, if at % 400 == 0 { 11_000 } else { 500 })),
        "attainment"
    );
    // The same clients wait longer, and so send less.
    assert_eq!(kind_of(|_| (70, 1_500)), "throughput");
    // More clients have joined, but they only lengthen the queue.
    assert_eq!(kind_of(|_| (48, 6_000)), "queue");
}

#[test]
fn quiet_hours_confirm_nothing() {
    let report = serve(standby(), |_| (70, 500));
    assert_eq!((report.obstacle, report.saving), (Some(Obstacle::UnseenLoad), None));
}

#[test]
fn good_hours_do_not_make_up_for_the_busiest() {
    let report = serve(standby(), |at| {
        (50, if at < TRIAL_MS && at % 1_500 == 0 { 11_000 } else { 500 })
    });
    assert_eq!((report.verdict, report.saving), (Verdict::Worse, None));
}

#[test]
fn only_a_long_gap_voids_the_run() {
    for (gap_ms, obstacle) in [(20_000, None), (200_000, Some(Obstacle::NotAlone))] {
        let mut run = standby();
        run.exclude(100_000, 100_000 + gap_ms, "a router was missing");
        let report = serve(run, |_| (50, 500));
        assert_eq!(
            (report.obstacle, report.saving.is_some()),
            (obstacle, obstacle.is_none())
        );
        assert_eq!(report.dead_end().is_some(), obstacle.is_some());
    }
}

/// A run that drops the time from 100 s to 190 s.
fn with_dropped_time() -> Trial {
    let mut run = standby();
    run.exclude(100_000, 189_999, "requests passed through");
    run
}

#[test]
fn peak_in_dropped_time_must_also_be_carried_alone() {
    // The peaks are in seconds.
    for (gap_ms, dropped, alone, saves) in [
        (20, 100..190, 0..0, false),
        (20, 120..128, 0..0, false),
        (38, 100..190, 0..0, false),
        (20, 100..190, 500..515, false),
        (20, 100..190, 500..590, true),
        (48, 100..190, 0..0, true),
    ] {
        let is_peak = |at: u64| dropped.contains(&(at / 1_000)) || alone.contains(&(at / 1_000));
        let report = serve(with_dropped_time(), |at| (if is_peak(at) { gap_ms } else { 50 }, 500));
        let conclusion = report.conclusion();
        assert_eq!(report.saving.is_some(), saves, "{dropped:?} {alone:?}: {conclusion}");
        assert_eq!(conclusion.contains("The time that doesn't count had"), !saves);
    }
}

#[test]
fn dropped_peak_of_tokens_confirms_nothing() {
    let long_prompts = |one: &mut Request| {
        if (100_000..190_000).contains(&one.arrival_ms) {
            one.prompt_tokens *= 2;
        }
    };
    let report = serve_changed(with_dropped_time(), |_| (50, 500), long_prompts);
    assert_eq!((report.obstacle, report.saving), (Some(Obstacle::UnseenLoad), None));
}

#[test]
fn dropped_time_does_not_make_up_for_misses() {
    // The first half is the busiest. Its attainment is 97.8 % with Cairn alone, and 98.2 % with the dropped time.
    let report = serve(with_dropped_time(), |at| {
        let is_late = at < TRIAL_MS && !(100_000..190_000).contains(&at) && at % 2_250 == 0;
        (if at < TRIAL_MS { 50 } else { 100 }, if is_late { 11_000 } else { 500 })
    });
    assert_eq!((report.verdict, report.saving), (Verdict::Worse, None));
}

#[test]
fn engine_that_has_left_is_no_saving() {
    let mut run = standby();
    (0..960).for_each(|second| run.observe_engines(second * 1_000, if second < 900 { 12 } else { 11 }));
    assert_eq!(serve(run, |_| (50, 500)).saving.unwrap().engines, 2);
}

#[test]
fn run_lasts_from_the_length_of_its_trial_to_a_week() {
    let (report, day_ms) = (complete(&steady(priced(), 4, 100, 100)), 86_400_000);
    let is_valid = |ms| Trial::standby(&report, ms, None).is_ok();
    assert_eq!(
        [TRIAL_MS - 1, TRIAL_MS, 10_001_999, 7 * day_ms, 8 * day_ms].map(is_valid),
        [false, true, true, true, false]
    );
}

/// A trial in which each side meets the SLOs for these percentages of the requests, in its four slices.
fn uneven(cairn: [u64; 4], rival: [u64; 4]) -> Report {
    let mut trial = trial(priced(), 1, 4);
    for at in (0..TRIAL_MS).step_by(50) {
        let of_side = if side_at(&trial, at) == Side::Cairn {
            cairn
        } else {
            rival
        };
        let is_in_time = at / 50 * 37 % 100 < of_side[(at / (2 * SLICE_MS)) as usize];
        trial.observe(request(&trial, at, is_in_time));
    }
    complete(&trial)
}

#[test]
fn run_settles_a_wide_interval_against_the_rivals_best() {
    // The rival's 85 % may be 94 %.
    let trial = uneven([100, 75, 100, 100], [80, 90, 80, 90]);
    assert_eq!(trial.obstacle, Some(Obstacle::WideInterval));
    assert!(trial.text().contains("A standby run can settle this"));
    for (percent, verdict) in [(95, Verdict::AsGood), (88, Verdict::Undecided), (80, Verdict::Worse)] {
        let run = Trial::standby(&trial, 2 * TRIAL_MS, None).unwrap();
        let report = serve(run, |at| (50, if at / 50 * 37 % 100 < percent { 500 } else { 10_500 }));
        assert_eq!(report.verdict, verdict, "{}", report.conclusion());
        assert_eq!(report.saving.is_some(), verdict == Verdict::AsGood);
    }
}

#[test]
fn loss_in_the_typical_pair_allows_no_run() {
    let trial = uneven([100, 80, 90, 95], [100; 4]);
    assert_eq!(
        (trial.obstacle, trial.standby_reference),
        (Some(Obstacle::WideInterval), None)
    );
}
