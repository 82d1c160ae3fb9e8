//! Checks the advice to remove engines on drawn rehearsals. The truth is each side alone, in SLO attainment and in throughput.
//!
//! `CAIRN_REHEARSALS=200` sets their number, and `CAIRN_FIRST_REHEARSAL` the first seed. The rules were tuned on seeds below 1,000.
#![expect(clippy::print_stderr, reason = "the manual has these figures")]

mod drawn_fleet;

use std::ops::ControlFlow;

use cairn_replay::trace::Trace;
use cairn_replay::{Options, Rehearsal, Run, rehearse, run};
use cairn_routing::PolicyConfig;
use cairn_trial::{Design, Report};

use drawn_fleet::DrawnFleet;

/// Cairn has room to spare if it is still as good with this much load.
const MORE_LOAD: f64 = 1.1;
/// Cairn is as good if it loses less than this SLO attainment.
const LOSS_MAX: f64 = 0.005;

type Traffic = (Trace, Options);

#[derive(Clone, Copy, PartialEq, Debug)]
enum Truth {
    ClearlyWorse,
    Marginal,
    RoomToSpare,
}

/// Cairn alone, compared with the rival alone.
#[derive(Clone, Copy, Debug)]
struct Comparison {
    attainment: f64,
    /// Cairn's SLO attainment minus the rival's.
    lead: f64,
    /// The share of the rival's throughput that Cairn lacks.
    lost_work: f64,
}

impl Comparison {
    fn of(cairn: &Run, fleet: &DrawnFleet, traffic: &Traffic) -> Self {
        let rival = run_alone(fleet, fleet.rival, fleet.options.engines, traffic);
        let attainment = attainment_of(cairn, traffic);
        Self {
            attainment,
            lead: attainment - attainment_of(&rival, traffic),
            lost_work: 1.0 - cairn.throughput_rps / rival.throughput_rps,
        }
    }

    /// A fleet that misses most SLOs has nothing to spare, even if the rival misses more.
    fn is_as_good(self) -> bool {
        self.attainment >= 0.5 && self.lead > -LOSS_MAX && self.lost_work < 0.02
    }
}

fn run_alone(fleet: &DrawnFleet, policy: &str, engines: u32, (trace, options): &Traffic) -> Run {
    let policy = PolicyConfig::by_name(policy).unwrap();
    run(trace, &policy, !fleet.seed, &options.resized(engines), &mut |_| {}).unwrap()
}

fn is_as_good_with_more_load(fleet: &DrawnFleet) -> bool {
    let traffic = fleet.traffic(MORE_LOAD);
    let cairn = run_alone(fleet, "kv", fleet.used, &traffic);
    // No rival can do better then, so its run is saved.
    let is_flawless = traffic.1.users == 0 && attainment_of(&cairn, &traffic) > 1.0 - LOSS_MAX;
    is_flawless || Comparison::of(&cairn, fleet, &traffic).is_as_good()
}

/// As in a trial, a response without a stream is judged by its end.
fn attainment_of(run: &Run, (trace, options): &Traffic) -> f64 {
    if options.streamed {
        return run.goodput.unwrap().request_share;
    }
    let [ttft_s, tpot_s] = [options.slo_ttft, options.slo_tpot].map(|slo| slo.unwrap().as_seconds());
    let served = trace.rows.iter().zip(&run.requests).filter_map(|(row, response)| {
        Some(response.as_ref()?.e2e_ms / 1e3 <= ttft_s + tpot_s * f64::from(row.output - 1))
    });
    let in_time = Vec::from_iter(served);
    in_time.iter().filter(|is_in_time| **is_in_time).count() as f64 / (in_time.len() as u64 + run.refused) as f64
}

struct Checked {
    truth: Truth,
    alone: Comparison,
    report: Report,
}

fn rehearsal_of(fleet: &DrawnFleet) -> Rehearsal {
    Rehearsal {
        rival: PolicyConfig::by_name(fleet.rival).unwrap(),
        design: Design {
            rival: fleet.rival.into(),
            spare: fleet.options.engines - fleet.used,
            ..Design::default()
        },
        slice: None,
        lead_in: None,
        seed: fleet.seed,
        has_standby: true,
    }
}

fn rehearse_drawn(fleet: &DrawnFleet) -> Checked {
    let traffic = fleet.traffic(1.0);
    let alone = Comparison::of(&run_alone(fleet, "kv", fleet.used, &traffic), fleet, &traffic);
    let truth = if alone.lead < -0.03 || alone.lost_work > 0.05 {
        Truth::ClearlyWorse
    } else if alone.is_as_good() && is_as_good_with_more_load(fleet) {
        Truth::RoomToSpare
    } else {
        Truth::Marginal
    };
    let rehearsal = rehearsal_of(fleet);
    let report = rehearse(&traffic.0, &rehearsal, &traffic.1, &mut |_| ControlFlow::Continue(())).unwrap();
    eprintln!(
        "{fleet}: {truth:?}, {alone:.3?}, {:.3?}, slices {:?}: {}",
        report.difference,
        report.standby.as_ref().map_or(report.verdict, |run| run.trial_verdict),
        report.conclusion()
    );
    Checked { truth, alone, report }
}

/// Prints and returns the number of these rehearsals, and of those that advise removing engines.
fn count(results: &[Checked], name: &str, is_chosen: impl Fn(&Checked) -> bool) -> (usize, usize) {
    let chosen = Vec::from_iter(results.iter().filter(|result| is_chosen(result)));
    let advised = chosen.iter().filter(|result| result.report.saving.is_some()).count();
    eprintln!("{name}: {advised} of {} end in advice to remove engines", chosen.len());
    (chosen.len(), advised)
}

/// At least `percent` of the fleets with room to spare must get the advice.
fn check(seeds: impl IntoIterator<Item = u64>, percent: usize) {
    let results = Vec::from_iter(seeds.into_iter().map(|seed| rehearse_drawn(&DrawnFleet::new(seed))));
    let [worse, _, roomy] = [Truth::ClearlyWorse, Truth::Marginal, Truth::RoomToSpare]
        .map(|truth| count(&results, &format!("{truth:?}"), |result| result.truth == truth));
    count(&results, "RoomToSpare, with a lead of over 5 points", |result| {
        result.truth == Truth::RoomToSpare && result.alone.lead > 0.05
    });
    assert!(worse.0 > 0 && worse.1 * 50 <= worse.0, "{worse:?}");
    assert!(roomy.0 > 0 && roomy.1 * 100 >= roomy.0 * percent, "{roomy:?}");
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn advice_is_right_on_a_few_drawn_rehearsals() {
    // The first has one bad slice by chance. The second has agents that get 7 % less work done. The third begins its
    // standby run with few completed responses.
    check([5, 7, 1_133], 80);
}

#[test]
#[ignore = "takes a quarter of an hour; the soak runs it"]
fn advice_meets_its_targets_on_drawn_rehearsals() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first = number("CAIRN_FIRST_REHEARSAL", 2_000);
    let rehearsals = number("CAIRN_REHEARSALS", 200);
    // Of 50 rehearsals, about 16 have room to spare. Their share has a standard deviation of 10 points.
    check(first..first + rehearsals, if rehearsals < 150 { 60 } else { 80 });
}
