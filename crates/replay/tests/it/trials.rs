//! Rehearsed trials: each side behaves as it would alone, and the floor and changes of the fleet take effect.

use std::ops::ControlFlow;

use cairn_fleet::engine_model::Micros;
use cairn_replay::trace::{Trace, synthetic};
use cairn_replay::{Options, Rehearsal, ReplayError, Scenario, rehearse, run};
use cairn_routing::PolicyConfig;
use cairn_trial::{Design, Report, Side, TrialState, Verdict};

/// Ten minutes with four requests a second.
fn trace() -> Trace {
    let mut trace = synthetic("rag", 0).unwrap();
    trace.rows.retain(|row| row.at < Micros::from_ms(600_000));
    trace
}

fn options(engines: u32) -> Options {
    let ttft = Some(Micros::from_ms(1_000));
    Options {
        engines,
        block_size: 128,
        capacity_tokens: 200_000,
        target: ttft,
        slo_ttft: ttft,
        slo_tpot: Some(Micros::from_ms(30)),
        ..Options::default()
    }
}

fn against(rival: &str, spare: u32) -> Rehearsal {
    Rehearsal {
        rival: PolicyConfig::from_label(rival).unwrap(),
        design: Design {
            spare,
            ..Design::default()
        },
        slice: None,
        lead_in: None,
        seed: 1,
        has_standby: false,
    }
}

fn report(rehearsal: &Rehearsal, options: &Options) -> Result<Report, ReplayError> {
    rehearse(&trace(), rehearsal, options, &mut |_| ControlFlow::Continue(()))
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn rival_routes_exactly_as_it_would_alone() {
    let options = Options {
        keeps_requests: true,
        ..options(3)
    };
    for rival in ["session", "prefix:prefix_length=4096"] {
        let mut rehearsal = against(rival, 1);
        rehearsal.seed = 3;
        (rehearsal.slice, rehearsal.lead_in) = (Some(Micros::from_ms(200_000)), Some(Micros(0)));
        let trace = trace();
        let pair = report(&rehearsal, &options).unwrap().pairs.remove(0);
        assert_eq!(pair.first, Side::Rival, "the test needs another seed");
        let alone = run(&trace, &rehearsal.rival, rehearsal.seed, &options, &mut |_| {}).unwrap();
        let counts = |at: Micros| (50_000_000..200_000_000).contains(&at.since(trace.rows[0].at).0);
        let rows = trace.rows.iter().zip(alone.requests).filter(|(row, _)| counts(row.at));
        let (prompt, cached) = rows.fold((0, 0), |(prompt, cached), (row, response)| {
            (prompt + row.input, cached + response.unwrap().cached_tokens)
        });
        assert_eq!(
            pair.sides.rival.cached_share,
            Some(f64::from(cached) / f64::from(prompt))
        );
    }
}

#[test]
fn cairn_beats_random_unless_it_spares_too_many() {
    let verdict = |spare, floor| {
        let mut rehearsal = against("random", spare);
        rehearsal.design.floor = floor;
        report(&rehearsal, &options(4).resized(if spare == 0 { 2 } else { 8 }))
            .unwrap()
            .verdict
    };
    assert_eq!(
        [verdict(0, None), verdict(7, Some(0.0))],
        [Verdict::Better, Verdict::Worse]
    );
}

#[test]
fn floor_stops_an_overloaded_side_within_a_minute() {
    let options = Options {
        slo_tpot: Some(Micros::from_ms(15)),
        ..options(12)
    };
    let mut rehearsal = against("lmetric", 11);
    rehearsal.slice = Some(Micros::from_ms(100_000));
    let report = report(&rehearsal, &options).unwrap();
    assert!(
        matches!(&report.ending, TrialState::Stopped(stop) if stop.at_ms % 100_000 <= 60_000),
        "{}",
        report.text()
    );
}

#[test]
fn restart_in_a_small_fleet_drops_only_uneven_pairs() {
    let options = Options {
        scenario: Scenario::Restart,
        engine_start: Some(Micros::from_ms(60_000)),
        ..options(4)
    };
    let report = report(&against("lmetric", 0), &options).unwrap();
    assert!(report.excluded[0].reason.contains("more engines in one slice") && report.excluded[0].pairs.len() <= 2);
    assert_eq!(
        report.pairs_counted + report.excluded[0].pairs.len(),
        report.schedule.pairs()
    );
}

#[test]
fn trial_runs_with_pd_users_routers_and_whole_responses() {
    let options = Options {
        prefill: 2,
        users: 60,
        duration: Micros::from_ms(300_000),
        routers: 2,
        streamed: false,
        ..options(6)
    };
    let report = report(&against("lmetric", 3), &options).unwrap();
    assert_eq!(report.ending, TrialState::Complete);
    let cairn = report.all.cairn;
    assert!(
        cairn.requests > 100 && cairn.not_streamed == cairn.requests,
        "{cairn:?}"
    );
}

#[test]
fn interrupted_rehearsal_is_undecided() {
    let mut stop_late = |done| {
        if done > 2_000 {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    };
    let report = rehearse(&trace(), &against("random", 0), &options(2), &mut stop_late).unwrap();
    assert!(matches!(report.ending, TrialState::Interrupted(_)) && report.pairs_counted >= 4);
    assert_eq!(report.verdict, Verdict::Undecided);
}
