//! How often intervals and warnings are wrong, on loads whose truth is known.

use cairn_trial::{Report, Side, Verdict};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::support::{SLICE_MS, complete, design, request, side_at, trial};

const SEEDS: u64 = 300;

/// `load` gives the requests of a slice, and their chance to be in time.
fn reports(pairs: u64, load: impl Fn(&mut SmallRng, Side) -> (u32, f64)) -> Vec<Report> {
    let report = |seed| {
        let (mut random, mut trial) = (SmallRng::seed_from_u64(seed), trial(design(), seed, pairs));
        for start in (0..2 * pairs).map(|slice| slice * SLICE_MS) {
            let (requests, chance) = load(&mut random, side_at(&trial, start));
            for _ in 0..requests {
                let at = start + random.random_range(SLICE_MS / 4..SLICE_MS);
                trial.observe(request(&trial, at, random.random_bool(chance)));
            }
        }
        complete(&trial)
    };
    (0..SEEDS).map(report).collect()
}

fn share(reports: &[Report], of: impl Fn(&Report) -> bool) -> f64 {
    reports.iter().filter(|report| of(report)).count() as f64 / reports.len() as f64
}

fn coverage(reports: &[Report], truth: f64) -> f64 {
    share(reports, |report| {
        report
            .difference
            .is_none_or(|found| (found.low..=found.high).contains(&truth))
    })
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn equal_sides_rarely_get_a_winner() {
    let reports = reports(8, |random, _| (100, random.random_range(0.6..1.0)));
    assert!(
        (0.92..0.99).contains(&coverage(&reports, 0.0)),
        "{}",
        coverage(&reports, 0.0)
    );
    assert!(
        share(&reports, |report| matches!(
            report.verdict,
            Verdict::Better | Verdict::Worse
        )) < 0.08
    );
    assert!(share(&reports, |report| report.carry_over.is_some()) < 0.06);
}

/// The mean of the slices' shares would find Cairn 15 points behind, not 27.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn busy_slices_weigh_more() {
    let reports = reports(16, |random, side| match (random.random_bool(0.5), side) {
        (true, Side::Cairn) => (90, 0.65),
        (true, Side::Rival) => (90, 0.95),
        (false, _) => (10, 0.95),
    });
    assert!(coverage(&reports, -0.27) > 0.92 && coverage(&reports, -0.15) < 0.1);
    for report in &reports {
        let shares = report.all.cairn.attainment.unwrap() - report.all.rival.attainment.unwrap();
        assert!((report.difference.unwrap().value - shares).abs() < 1e-12);
    }
}

#[test]
fn light_traffic_with_empty_slices_is_covered() {
    let reports = reports(8, |random, side| {
        (random.random_range(0..4), if side == Side::Cairn { 0.9 } else { 0.99 })
    });
    assert!(coverage(&reports, -0.09) > 0.95);
    assert!(share(&reports, |report| report.verdict.is_for_cairn()) < 0.01);
}
