//! Seeded fleets with hung, slow, rejecting, failing and flapping engines, and rolling changes.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_routing::{Claim, Micros};

use crate::scenario::{Arrivals, Change, Client, Dice, Engines, Fault, Gate, Holds, Limit, Scenario, Stop, seeds};
use crate::world::{Call, Settings, World, policy, seconds};

const SEEDS: u64 = 3;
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
        spare_routers: 0,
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

/// Compares each scenario with its twin under `least-requests`.
/// The TTFT p90 may be a fifth longer, and a further 2 % of the requests may fail.
#[expect(clippy::print_stdout, reason = "the results are for whoever repeats a seed")]
fn assert_like_least_requests(mut gate: Gate, scenarios: impl Iterator<Item = Scenario>) {
    for scenario in scenarios {
        let seed = scenario.settings.seed;
        let [kv, least] = ["kv", "least-requests"].map(|policy| run(scenario.clone(), policy));
        println!("seed {seed}: kv {kv:.2?}, least-requests {least:.2?}");
        let more_failures = (f64::from(kv.failed) - f64::from(least.failed)) / f64::from(kv.requests);
        for (rule, is_met) in [
            ("p90", kv.p90_s <= 1.2 * least.p90_s),
            ("failures", more_failures <= 0.02),
        ] {
            gate.record(seed, rule, Holds::ExceptForOutliers, is_met);
            if !is_met {
                println!("{scenario}");
            }
        }
    }
    gate.assert_passes();
}

#[test]
fn kv_is_never_much_worse_than_least_requests() {
    assert_like_least_requests(Gate::of_search("SICK"), seeds("SICK", 0..SEEDS).map(draw));
}

/// The load fits one engine, and the busiest engine becomes slow. Only a comparison with other engines shows that.
#[test]
fn engine_with_the_hot_prefix_becomes_slow() {
    let client = Client {
        shared: PREFIX_TOKENS,
        prompt: [50, 400],
        output: [90, 270],
        streamed: false,
        limit: Limit::None,
        timeout: Some(seconds(26)),
        ..Client::new(Claim::default(), Arrivals::Random(1.1), 1, 1)
    };
    let scenario = |seed| Scenario {
        settings: Settings {
            seed,
            routers: 1 + seed as usize % 2,
            ..Settings::default()
        },
        engines: vec![engines(3)],
        clients: vec![client],
        changes: vec![(
            seconds(15),
            Change::Fault {
                engine: None,
                fault: Fault::Slow(7.0),
                lasts: Micros(u64::MAX),
            },
        )],
        duration: seconds(180),
        spare_routers: 0,
    };
    for seed in 0..5 {
        let before = Scenario {
            duration: seconds(15),
            ..scenario(seed)
        }
        .run(|_, _| {});
        let busiest = before.engines.iter().max_by_key(|engine| engine.received).unwrap();
        assert!(
            busiest.model.counters().prefix_hits > 0,
            "seed {seed}: the fault hits no engine with the prefix"
        );
    }
    assert_like_least_requests(Gate::default(), (0..5).map(scenario));
}

#[test]
fn healthy_engines_are_never_avoided() {
    for seed in seeds("SICK", 0..SEEDS) {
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
            spare_routers: 0,
        };
        let results = run(scenario, "kv");
        assert_eq!((results.failed, results.avoided), (0, 0));
        assert!(results.p90_s > 900.0, "{results:?}");
    }
}
