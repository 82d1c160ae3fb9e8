//! When a standby run returns the spare engines, and when it advises removing them.

use cairn_trial::{InvalidStandby, Obstacle, Report, Request, Trial, TrialState, Verdict};

use crate::support::{SLICE_MS, complete, open, priced, steady, waiting};

const TRIAL_MS: u64 = 8 * SLICE_MS;

/// The trial has 20 requests a second, with a TTFT of 0.5 s. The report goes through JSON, as with `cairn trial --standby`.
fn standby() -> Trial {
    let report = serde_json::from_value(complete(&steady(priced(), 4, 100, 100)).json()).unwrap();
    Trial::standby(&report, 2 * TRIAL_MS, None).unwrap()
}

/// `load` gives the gap to the next request and the TTFT, in ms.
fn serve(mut run: Trial, load: impl Fn(u64) -> (u64, u64)) -> Report {
    let (mut running, mut at) = (Vec::<Request>::new(), 0);
    for now_ms in (1_000..=2 * TRIAL_MS).step_by(1_000) {
        while at < now_ms {
            let (gap_ms, ttft_ms) = load(at);
            running.push(waiting(&run, at, ttft_ms));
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
