//! Seeded fleets with hung, slow, rejecting, failing and flapping engines, and rolling changes.
//! `CAIRN_SEEDS` sets the number of seeds.

mod scenario;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use scenario::{Fault, Plan, run};

/// Further seeds, in which the one engine with a hot prefix is slow. Only a comparison with other engines shows that.
const RARE: [u64; 2] = [79, 138];

fn plan(seed: u64, is_sick: bool) -> Plan {
    let mut random = SmallRng::seed_from_u64(seed);
    let engines = random.random_range(3..=8);
    let faults = (0..random.random_range(1..=(engines - 1) / 2)).map(|_| {
        let fault = match random.random_range(0..9) {
            0 => Fault::Hang,
            1 => Fault::Freeze,
            2 | 3 => Fault::Slow(random.random_range(3.0..10.0)),
            4 => Fault::Reject,
            5 => Fault::Fail(random.random_range(0.2..1.0)),
            6 => Fault::FlapHang,
            7 => Fault::FlapCrash,
            _ => Fault::FailChecks,
        };
        (random.random_range(0..30), fault)
    });
    let faults: Vec<_> = faults.collect();
    Plan {
        seed,
        engines,
        // The healthy engines have room for this even without cache hits.
        requests_per_s: random.random_range(0.5..1.5) * (engines - faults.len()) as f64,
        faults: if is_sick { faults } else { Vec::new() },
        rolls: random.random_bool(0.3) && is_sick,
        routers: random.random_range(1..=3),
        streamed: random.random(),
        prefixes: [0, 1, 1, 4][random.random_range(0..4)],
        output: random.random_range(20..200),
        has_limit: random.random(),
        has_agents: random.random_bool(0.8),
    }
}

fn seeds() -> std::ops::Range<u64> {
    0..std::env::var("CAIRN_SEEDS").map_or(30, |seeds| seeds.parse().unwrap())
}

#[test]
fn kv_is_never_much_worse_than_least_requests() {
    let (mut worst_p90, mut worst_failures, mut totals, mut bad) = ((0.0, 0), (0.0, 0), [0, 0], Vec::new());
    for seed in seeds().chain(RARE) {
        let plan = plan(seed, true);
        let (kv, least) = (run(&plan, "kv"), run(&plan, "least-requests"));
        let ratio = kv.p90_s / least.p90_s;
        let more_failures = (f64::from(kv.failed) - f64::from(least.failed)) / f64::from(kv.requests);
        if ratio > worst_p90.0 {
            worst_p90 = (ratio, seed);
        }
        if more_failures > worst_failures.0 {
            worst_failures = (more_failures, seed);
        }
        totals = [totals[0] + kv.failed, totals[1] + least.failed];
        if ratio > 1.2 || more_failures > 0.02 {
            bad.push(format!("{plan:?}\n  kv {kv:?}\n  least-requests {least:?}"));
        }
    }
    println!(
        "(worst, seed): p90 ratio {worst_p90:?}, further share of failures {worst_failures:?}; failures {totals:?}"
    );
    assert!(
        bad.is_empty(),
        "{} seeds:\n{}",
        bad.len(),
        bad[..bad.len().min(12)].join("\n")
    );
}

#[test]
fn healthy_engines_are_never_avoided() {
    for seed in seeds() {
        let outcome = run(&plan(seed, false), "kv");
        assert_eq!((outcome.failed, outcome.avoided), (0, 0), "{:?}", plan(seed, false));
    }
}

#[test]
fn long_prefills_and_responses_of_a_quarter_of_an_hour_are_never_cut() {
    for has_agents in [true, false] {
        let outcome = scenario::run_long_request(has_agents);
        assert_eq!((outcome.failed, outcome.avoided), (0, 0));
        assert!(outcome.p90_s > 900.0, "{outcome:?}");
    }
}
