//! Seeded fleets with hung, slow, rejecting, failing and flapping engines, and rolling changes.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_routing::{Claim, Micros};

use crate::scenario::{Arrivals, Change, Client, Dice, Engines, Fault, Limit, Scenario, Stop, seeds};
use crate::world::{Call, Settings, World, policy, seconds};

/// Further seeds, in which the one engine with a hot prefix is slow. Only a comparison with other engines shows that.
const RARE: [u64; 2] = [79, 138];
const PREFIX_TOKENS: u32 = 2_000;
const LOOK_INTERVAL: Micros = Micros::from_ms(250);

fn engines(count: usize) -> Engines {
    let model = ModelConfig {
        gpu_blocks: 20_001,
        max_model_len: 300_000,
        timing: Timing::llama_70b_8gpu(),
        ..ModelConfig::default()
    };
    Engines {
        names_capacity: false,
        ..Engines::new(count, model)
    }
}

fn draw_fault(dice: &mut Dice) -> (Micros, Change) {
    let fault = match dice.within(0..9) {
        0 => Fault::Hang,
        1 => Fault::Freeze,
        2 | 3 => Fault::Slow(dice.within(3.0..10.0)),
        4 => Fault::Reject,
        5 => Fault::Fail(dice.within(0.2..1.0)),
        6 => Fault::FlapHang,
        7 => Fault::FlapCrash,
        _ => Fault::FailChecks,
    };
    (
        seconds(dice.within(0..30)),
        Change::Fault {
            engine: None,
            fault,
            lasts: Micros(u64::MAX),
        },
    )
}

fn draw(seed: u64) -> Scenario {
    let dice = &mut Dice::new(seed);
    let count = dice.within(3..=8);
    let mut changes: Vec<_> = (0..dice.within(1..=(count - 1) / 2))
        .map(|_| draw_fault(dice))
        .collect();
    // The healthy engines have room for this even without cache hits.
    let per_s = dice.within(0.5..1.5) * (count - changes.len()) as f64;
    let rolls = dice.chance(0.3);
    let roll = |engine| {
        (
            seconds(40 + 15 * engine as u64),
            Change::Stop {
                engine,
                how: Stop::Roll(8_192),
                down_s: 4,
            },
        )
    };
    changes.extend((0..count).filter(|_| rolls).map(roll));
    let (routers, streamed) = (dice.within(1..=3), dice.coin());
    let (prefixes, output): (u64, u32) = (dice.pick(&[0, 1, 1, 4]), dice.within(20..200));
    let shared = if prefixes > 0 { PREFIX_TOKENS } else { 0 };
    let client = Client {
        shared,
        documents: [0, prefixes.saturating_sub(1)],
        prompt: [50, 400].map(|own| PREFIX_TOKENS - shared + own),
        output: [output / 2, output * 3 / 2],
        limit: Limit::exact_if(dice.coin()),
        streamed,
        timeout: Some(Micros::from_ms(8_000 + 100 * u64::from(output))),
        ..Client::new(Claim::default(), Arrivals::Random(per_s), 1, 1)
    };
    Scenario {
        settings: Settings {
            seed,
            routers,
            has_agents: dice.chance(0.8),
            ..Settings::default()
        },
        engines: vec![Engines {
            max_model_len: if rolls { 2_600 } else { 0 },
            ..engines(count)
        }],
        clients: vec![client],
        changes,
        duration: seconds(180),
    }
}

#[derive(Debug)]
struct Results {
    requests: u32,
    failed: u32,
    /// Time to the first byte. Failed requests count with the client's timeout.
    p90_s: f64,
    /// How often a router considered a worker stalled or slow.
    avoided: usize,
}

fn run(mut scenario: Scenario, name: &str) -> Results {
    scenario.settings.policy = policy(name);
    let mut avoided = 0;
    let mut look = |world: &World| {
        for router in world.routers.iter().filter(|_| world.is_due(LOOK_INTERVAL)) {
            avoided += world
                .engines
                .iter()
                .filter(|engine| router.avoids(world.now, engine.facts.worker))
                .count();
        }
    };
    let mut world = scenario.run(|world, _| look(world));
    while !world.open.is_empty() {
        world.tick();
        look(&world);
    }
    assert!(world.routers.iter().all(|router| router.is_empty()));
    let wait_s = |call: &Call| match call.first_byte {
        Some(at) if call.is_served() => at.since(call.arrived).as_seconds(),
        _ => call.request.timeout.unwrap().as_seconds(),
    };
    Results {
        requests: world.calls.len() as u32,
        failed: world.calls.iter().filter(|call| !call.is_served()).count() as u32,
        p90_s: cairn_numbers::quantile(world.calls.iter().map(wait_s), 0.9).unwrap(),
        avoided,
    }
}

#[test]
fn kv_is_never_much_worse_than_least_requests() {
    let (mut worst_p90, mut worst_failures, mut totals, mut bad) = ((0.0, 0), (0.0, 0), [0, 0], Vec::new());
    for seed in seeds("SICK", 0..30, &RARE, |seeds| seeds) {
        let [kv, least] = ["kv", "least-requests"].map(|policy| run(draw(seed), policy));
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
            bad.push(format!("{}\n  kv {kv:?}\n  least-requests {least:?}", draw(seed)));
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
    for seed in seeds("SICK", 0..30, &[], |seeds| seeds) {
        let mut scenario = draw(seed);
        (scenario.changes, scenario.engines[0].max_model_len) = (Vec::new(), 0);
        let results = run(scenario, "kv");
        assert_eq!((results.failed, results.avoided), (0, 0), "seed {seed}");
    }
}

#[test]
fn long_prefills_and_responses_of_a_quarter_of_an_hour_are_never_cut() {
    for has_agents in [true, false] {
        // The prefill takes a minute.
        let client = Client {
            streamed: false,
            limit: Limit::None,
            ..Client::new(Claim::default(), Arrivals::ONCE, 230_000, 68_000)
        };
        let scenario = Scenario {
            settings: Settings {
                has_agents,
                ..Settings::default()
            },
            engines: vec![engines(2)],
            clients: vec![client],
            changes: Vec::new(),
            duration: seconds(1),
        };
        let results = run(scenario, "kv");
        assert_eq!((results.failed, results.avoided), (0, 0));
        assert!(results.p90_s > 900.0, "{results:?}");
    }
}
