//! What a report concludes, and how it says so.

use cairn_trial::{Design, Obstacle, Side, Stop, StopCause, Trial, TrialState, Verdict};

use crate::support::{SLICE_MS, complete, design, filled, priced, request, steady, trial};

#[test]
fn verdict_follows_the_interval_and_claims_no_saving() {
    for (cairn, rival, verdict, obstacle, allows_standby) in [
        (97, 90, Verdict::Better, None, true),
        (95, 95, Verdict::AsGood, None, true),
        (98, 99, Verdict::AsGood, None, true),
        (85, 95, Verdict::Worse, None, false),
        (10, 95, Verdict::Worse, None, false),
        (59, 60, Verdict::Undecided, Some(Obstacle::WideInterval), true),
        (0, 0, Verdict::Undecided, Some(Obstacle::MostRequestsMiss), false),
        (30, 10, Verdict::Better, None, false),
    ] {
        let report = complete(&steady(priced(), 8, cairn, rival));
        assert_eq!(
            (report.verdict, report.obstacle),
            (verdict, obstacle),
            "{cairn} {rival}"
        );
        assert!(report.saving.is_none() && !report.html().contains("$21,900") && !report.text().contains("remove"));
        let standby = Trial::standby(&report, 16 * SLICE_MS, None);
        assert_eq!(
            [standby.is_ok(), report.text().contains("--standby")],
            [allows_standby; 2]
        );
    }
}

#[test]
fn text_page_and_json_have_the_sentence() {
    let report = complete(&steady(priced(), 8, 95, 95));
    let sentence = "On 9 of your 12 engines, Cairn met the SLOs for 95.0 % of the requests. Your router met them for 95.0 % on all 12. \
                    The difference is between −0.9 and +0.9 points.";
    assert_eq!(report.sentence(), sentence);
    for document in [report.text(), report.html()] {
        for part in [
            sentence,
            "Cairn is as good as your router, within a margin of 2 points.",
            "its first token arrives within 10 s, and its later tokens take at most 25 ms each",
            "The plan forecast an SLO attainment of 96.0 % on 9 engines. The trial measured 95.0 % on 9.",
            "end-to-end p99",
            "25.0 %",
        ] {
            assert!(document.contains(part), "{part}\n{document}");
        }
    }
    let json = report.json();
    assert!(json["sentence"] == sentence && json["verdict"] == "as_good" && json["ending"]["state"] == "complete");
    assert!(json["all"]["cairn"]["attainment"] == 0.95 && json["saving"].is_null());
}

#[test]
fn unfinished_trial_never_decides_for_cairn() {
    let trial = steady(priced(), 8, 100, 60);
    let stop = Stop {
        cause: StopCause::Attainment,
        at_ms: 15 * SLICE_MS,
        floor: 0.9,
        attainment: 0.2,
        requests: 700,
        window_ms: 36_000,
    };
    for (ending, verdict, words) in [
        (TrialState::Running, Verdict::Undecided, "after 15 min of 16 min"),
        (
            TrialState::Interrupted("Ctrl-C".into()),
            Verdict::Undecided,
            "interrupted after 15 min: Ctrl-C.",
        ),
        (
            TrialState::Stopped(stop),
            Verdict::Stopped,
            "at most 20.0 % of 700 requests. The floor was 90.0 %.",
        ),
    ] {
        let report = trial.report(15 * SLICE_MS, &ending, &[]);
        assert_eq!(
            (report.verdict, report.standby_reference.as_ref(), report.pairs_counted),
            (verdict, None, 7)
        );
        assert!(report.conclusion().contains(words), "{}", report.conclusion());
    }
    let early = trial.report(3 * SLICE_MS * 4, &TrialState::Complete, &[]);
    assert_eq!(early.verdict, Verdict::Undecided);
}

#[test]
fn few_requests_without_a_miss_decide_nothing() {
    let mut trial = trial(design(), 1, 8);
    assert_eq!(complete(&trial).obstacle, Some(Obstacle::FewPairs));
    assert!(complete(&trial).html().contains("No pair of slices has a result"));
    for slice in 0..16 {
        (0..3).for_each(|_| trial.observe(request(&trial, slice * SLICE_MS + 30_000, true)));
    }
    let report = complete(&trial);
    assert_eq!(report.obstacle, Some(Obstacle::WideInterval));
    assert!(report.difference.unwrap().low < -0.1 && report.conclusion().contains("longer"));
}

#[test]
fn few_pairs_decide_nothing() {
    for pairs in 1..4 {
        let report = complete(&steady(design(), pairs, 100, 50));
        assert_eq!(report.obstacle, Some(Obstacle::FewPairs));
        assert_eq!(report.longer_ms, Some((4 - pairs) * 2 * SLICE_MS));
    }
}

#[test]
fn trial_of_the_advised_length_decides() {
    let longer_ms = complete(&steady(design(), 8, 59, 60)).longer_ms.unwrap();
    let pairs = 8 + longer_ms / (2 * SLICE_MS);
    assert_eq!(complete(&steady(design(), pairs, 59, 60)).verdict, Verdict::AsGood);
    assert_eq!(
        complete(&steady(design(), pairs / 3, 59, 60)).verdict,
        Verdict::Undecided
    );
}

#[test]
fn trial_without_slos_saves_nothing() {
    let design = Design {
        slo_ttft_ms: None,
        slo_tpot_ms: None,
        ..design()
    };
    let report = complete(&steady(design, 8, 10, 100));
    assert_eq!(
        (report.obstacle, report.standby_reference),
        (Some(Obstacle::NoSlo), None)
    );
}

#[test]
fn carry_over_is_named_and_cannot_win_for_cairn() {
    let fading = |early: u64, late: u64| {
        complete(&filled(trial(design(), 1, 8), |side, at| match side {
            Side::Cairn if at < SLICE_MS * 5 / 8 => early,
            Side::Cairn => late,
            Side::Rival => 85,
        }))
    };
    let (falling, rising) = (fading(100, 80), fading(80, 100));
    assert_eq!(
        (falling.obstacle, rising.verdict),
        (Some(Obstacle::CarryOver), Verdict::Better)
    );
    assert!(falling.text().contains("may be lower") && rising.text().contains("may be higher"));
    assert_eq!(fading(90, 90).carry_over, None);
}

#[test]
fn class_that_pays_for_the_result_is_named() {
    let mut trial = steady(design(), 8, 100, 90);
    for second in 0..16 * 60 {
        let mut one = request(&trial, second * 1_000, true);
        one.ttft_ms = Some(if one.side == Side::Cairn { 90_000.0 } else { 500.0 });
        one.class = Some("<batch>".into());
        trial.observe(one);
    }
    let report = complete(&trial);
    assert_eq!(report.verdict, Verdict::Better);
    assert!(
        report
            .html()
            .contains("For the class &lt;batch&gt;, Cairn's SLO attainment is lower")
    );
    assert!(report.text().contains("Cairn's slowest requests wait longer"));
}
