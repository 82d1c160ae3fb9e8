//! What routers learn about the speed of their engines, compared with the truth.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_index::{Role, WorkerId};
use cairn_numbers::median;
use cairn_routing::{Claim, DEFAULT_SPEEDS, Micros, Setting, Speeds};

use crate::scenario::{Arrivals, Client, Engines, Limit, Scenario, judge};
use crate::world::{Call, Request, Settings, World, keys, seconds};

const BLOCK: u32 = 64;
const SEEDS: u64 = 5;

/// Four engines that are much slower than routers assume at first, at about half of their capacity.
fn scenario(seed: u64, streamed: bool) -> Scenario {
    let model = ModelConfig {
        block_size: BLOCK,
        every_token: false,
        timing: Timing::default().faster(0.4),
        ..ModelConfig::default()
    };
    let client = Client {
        prompt: [300, 12_000],
        output: [20, 400],
        streamed,
        limit: Limit::Most,
        ..Client::new(Claim::default(), Arrivals::Random(3.0), 0, 0)
    };
    Scenario {
        settings: Settings {
            seed,
            ..Settings::default()
        },
        engines: vec![Engines::new(4, model)],
        clients: vec![client],
        duration: seconds(120),
        ..Scenario::default()
    }
}

/// The factor between an estimate and the truth, at least 1.
fn error(estimate: f64, truth: f64) -> f64 {
    (estimate / truth).max(truth / estimate)
}

/// The errors for a prefill of 4,000 tokens and for a step of four such sequences, on the first engine.
fn speed_errors(world: &World, slowdown: f64) -> [f64; 2] {
    let speeds = world.routers[0].status(world.now).speeds(WorkerId(0)).unwrap();
    let timing = world.engines[0].model.config().timing;
    let token_ns = f64::from(speeds.prefill_ns_per_token) * (1.0 + 2_000.0 / f64::from(speeds.attention_tokens));
    let sequence_ns = f64::from(speeds.sequence_ns) + 4.0 * f64::from(speeds.context_ps);
    [
        error(4e-6 * token_ns, slowdown * timing.prefill_s(0, 4_000)),
        error(
            1e-6 * f64::from(speeds.step_us) + 4e-9 * sequence_ns,
            slowdown * (timing.step_base_s + 4.0 * timing.decode_s(4_000)),
        ),
    ]
}

/// The median error of the TTFT that was estimated when a request was sent, in the later half of a run.
fn ttft_error(world: &World) -> f64 {
    let of_call = |call: &Call| {
        let estimate_us = call.estimate.queue_us + call.estimate.prefill_us;
        (estimate_us > 0).then_some(error(
            estimate_us as f64,
            call.first_token?.since(call.sent?.0).0 as f64,
        ))
    };
    median(world.calls[world.calls.len() / 2..].iter().filter_map(of_call)).unwrap_or(1.0)
}

fn is_slow(world: &World, engine: u32) -> bool {
    world.routers[0]
        .status(world.now)
        .condition(WorkerId(engine))
        .slowdown
        .is_some()
}

/// The median of each figure over all seeds. One unlucky seed would decide a mean.
fn medians<const N: usize>(run: impl Fn(u64) -> [f64; N]) -> [f64; N] {
    let runs = Vec::from_iter((0..SEEDS).map(run));
    std::array::from_fn(|at| median(runs.iter().map(|figures| figures[at])).unwrap())
}

/// Plays a situation with and without streams. `act` returns the engines' present slowdown. The limits are for the mean errors of
/// prefills, steps and TTFTs in the later half. None of the equal engines may count as slow for more than five seconds.
fn learns([prefill, step, ttft]: [f64; 3], change: impl Fn(&mut Scenario), act: impl Fn(&mut World) -> f64) {
    let limits = [prefill, step, ttft, 5.0];
    judge([true, false].map(|streamed| {
        let figures = medians(|seed| {
            let mut figures = [0.0; 4];
            let (mut scenario, mut last) = (scenario(seed, streamed), Micros(u64::MAX));
            change(&mut scenario);
            let half_s = (scenario.duration.0 / 2_000_000) as f64;
            let world = scenario.run(|world, _| {
                if world.is_due(seconds(1)) && std::mem::replace(&mut last, world.now) != world.now {
                    let slowdown = act(world);
                    let errors = speed_errors(world, slowdown);
                    if world.now.as_seconds() > half_s {
                        (0..2).for_each(|at| figures[at] += errors[at] / half_s);
                    }
                    figures[3] += f64::from((0..4).any(|engine| is_slow(world, engine)));
                }
            });
            figures[2] += ttft_error(&world);
            figures
        });
        (
            figures.iter().zip(limits).all(|(figure, limit)| *figure <= limit),
            format!("streamed {streamed}: {figures:.2?}"),
        )
    }));
}

fn slow_down(world: &mut World, from_s: u64, factor: f64) -> f64 {
    let slowdown = if world.now >= seconds(from_s) { factor } else { 1.0 };
    world
        .engines
        .iter_mut()
        .for_each(|engine| engine.model.set_slowdown(slowdown));
    slowdown
}

/// Once a second, a request reaches an engine past the routers.
fn bypass(world: &mut World, from_s: u64) -> f64 {
    let number = world.now.0 / 1_000_000;
    if number >= from_s {
        let request = Request {
            client: 1,
            keys: keys(number, 6_000 / BLOCK),
            tokens: 6_000,
            output: 300,
            ..Request::default()
        };
        world.send_directly(number as usize % 4, request);
    }
    1.0
}

fn in_groups(scenario: &mut Scenario) {
    let engines = &mut scenario.engines[0];
    let timing = &mut engines.model.timing;
    (engines.count, timing.ranks, timing.expert_token_s) = (2, 4, 0.08 * timing.prefill_token_s);
}

#[test]
fn speeds_are_learned() {
    learns([1.1, 1.1, 1.15], |_| {}, |_| 1.0);
}

#[test]
fn fixed_speeds_ignore_slow_engines_and_transfers() {
    for learns in [true, false] {
        let mut scenario = scenario(0, true);
        scenario.duration = seconds(30);
        scenario.engines = [Role::Prefill, Role::Decode]
            .map(|role| Engines {
                role,
                serves_whole: false,
                ..scenario.engines[0]
            })
            .into();
        let mut world = scenario.world();
        world.routers[0].configure(Setting::LearnSpeeds(learns));
        world.engines[0].model.set_slowdown(5.0);
        scenario.play(&mut world, |_, _| {});
        assert!(world.calls.iter().any(|call| call.is_split() && call.is_served()));
        for worker in (0..8).map(WorkerId) {
            // The time of a usual response also depends on response lengths.
            let speeds = Speeds {
                service_us: DEFAULT_SPEEDS.service_us,
                ..world.routers[0].status(world.now).speeds(worker).unwrap()
            };
            assert_eq!(speeds != DEFAULT_SPEEDS, learns, "{speeds:?}");
        }
    }
}

#[test]
fn speeds_are_learned_within_seconds() {
    learns([1.12, 1.12, 1.2], |scenario| scenario.duration = seconds(12), |_| 1.0);
}

#[test]
fn speeds_of_fast_engines_are_learned_from_a_burst() {
    let change = |scenario: &mut Scenario| {
        scenario.engines[0].model.timing = Timing::llama_8b_h100();
        (scenario.clients[0].arrivals, scenario.duration) = (Arrivals::users_within(200, Micros(0)), seconds(6));
    };
    learns([1.25, 1.65, 2.8], change, |_| 1.0);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn speeds_are_learned_by_several_routers() {
    learns([1.1, 1.1, 1.15], |scenario| scenario.settings.routers = 3, |_| 1.0);
}

#[test]
fn speeds_are_learned_from_long_prompts_with_short_responses() {
    let change = |scenario: &mut Scenario| {
        let client = &mut scenario.clients[0];
        (client.prompt, client.output, client.arrivals) = ([2_000, 30_000], [1, 6], Arrivals::Random(1.5));
        scenario.settings.queue = None;
    };
    learns([1.1, 1.15, 1.1], change, |_| 1.0);
}

/// Clients that are active when the router starts may make its speeds wrong by a factor of 1.9.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn speeds_are_learned_beside_requests_that_bypass_the_routers() {
    learns([1.9, 1.8, 1.8], |_| {}, |world| bypass(world, 0));
    learns([1.15, 1.12, 1.2], |_| {}, |world| bypass(world, 40));
}

#[test]
fn waits_for_memory_are_not_taken_for_slow_steps() {
    let change = |scenario: &mut Scenario| {
        let model = &mut scenario.engines[0].model;
        (model.gpu_blocks, model.max_model_len, scenario.settings.queue) = (20_000 / BLOCK, 16_000, None);
    };
    learns([1.1, 1.1, 1.15], change, |_| 1.0);
}

#[test]
fn waits_for_slots_are_not_taken_for_slow_steps() {
    let change =
        |scenario: &mut Scenario| (scenario.engines[0].model.max_num_seqs, scenario.settings.queue) = (4, None);
    learns([1.1, 1.1, 1.15], change, |_| 1.0);
}

/// Contexts cost 20 times what routers assume at first, and only one engine has long ones.
#[test]
fn long_contexts_are_not_taken_for_a_slow_engine() {
    for seed in 0..SEEDS {
        let mut scenario = scenario(seed, true);
        let engines = &mut scenario.engines[0];
        let timing = &mut engines.model.timing;
        (timing.step_base_s, timing.decode_context_s) = (0.02, 6e-7);
        (timing.prefill_token_s, timing.prefill_pair_s) = (2e-5, 0.0);
        (engines.count, scenario.duration) = (2, seconds(30));
        let long = |users| Client {
            shared: 30_000,
            ..Client::new(Claim::default(), Arrivals::users(users), 50, 30)
        };
        let short = Client::new(Claim::default(), Arrivals::users(1), 500, 30);
        scenario.clients = vec![short, long(1).after(seconds(2)), long(2).after(seconds(3))];
        let world = scenario.run(|world, _| assert!(!is_slow(world, 0) && !is_slow(world, 1), "seed {seed}"));
        assert!(world.calls.iter().filter(|call| call.is_served()).count() >= 24);
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn speeds_follow_a_fleet_that_changes() {
    learns([1.7, 1.6, 1.45], |_| {}, |world| slow_down(world, 50, 2.5));
    learns([1.2, 1.15, 1.2], |_| {}, |world| slow_down(world, 50, 0.4));
    let rare = |scenario: &mut Scenario| {
        (scenario.clients[0].arrivals, scenario.duration) = (Arrivals::Random(1.0), seconds(800))
    };
    learns([1.08, 1.04, 1.08], rare, |world| slow_down(world, 360, 1.18));
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn speeds_of_groups_are_learned() {
    learns([1.4, 1.1, 1.25], in_groups, |_| 1.0);
    learns(
        [1.25, 1.1, 1.3],
        |scenario| {
            in_groups(scenario);
            scenario.settings.routers = 3;
        },
        |_| 1.0,
    );
    learns(
        [1.35, 1.15, 1.3],
        |scenario| {
            in_groups(scenario);
            let model = &mut scenario.engines[0].model;
            (model.gpu_blocks, model.max_model_len, scenario.settings.queue) = (14_000 / BLOCK, 13_000, None);
        },
        |_| 1.0,
    );
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn speeds_of_busy_groups_are_learned_from_short_streams() {
    let change = |scenario: &mut Scenario| {
        in_groups(scenario);
        (scenario.engines[0].model.max_num_seqs, scenario.duration) = (2, seconds(60));
        let client = &mut scenario.clients[0];
        (client.prompt, client.output, client.arrivals) = ([200, 1_500], [2, 4], Arrivals::users(48));
        client.streamed = true;
    };
    learns([1.5, 1.45, 1.5], change, |_| 1.0);
}

/// Slows the first engines down. The limits, with and without streams, are for the median number of requests that the slow engines
/// get from then on, and for the median seconds until the first one counts as slow.
fn reaction(slow: usize, factor: f64, from_s: u64, limits: [[f64; 2]; 2]) {
    judge([true, false].into_iter().zip(limits).map(|(streamed, limits)| {
        let figures = medians(|seed| {
            let mut figures = [0.0; 2];
            let mut noticed = None;
            let world = scenario(seed, streamed).run(|world, _| {
                if world.now >= seconds(from_s) {
                    world.engines[..slow]
                        .iter_mut()
                        .for_each(|engine| engine.model.set_slowdown(factor));
                    noticed = noticed.or(is_slow(world, 0).then_some(world.now));
                }
            });
            let later = world.calls.iter().filter_map(|call| call.sent);
            figures[0] += later
                .filter(|(at, engine)| *at >= seconds(from_s) && *engine < slow)
                .count() as f64;
            figures[1] += noticed.unwrap_or(world.now).since(seconds(from_s)).as_seconds();
            figures
        });
        (
            figures[0] <= limits[0] && figures[1] <= limits[1],
            format!("streamed {streamed}: {figures:.2?}"),
        )
    }));
}

#[test]
fn engine_that_crawls_is_noticed_before_its_responses_end() {
    reaction(1, 20.0, 40, [[4.5, 20.0], [10.0, 58.0]]);
}

#[test]
fn engine_that_is_slow_from_the_start_is_noticed() {
    reaction(1, 4.0, 0, [[8.0, 7.0]; 2]);
}

#[test]
fn half_of_the_engines_can_be_slow() {
    reaction(2, 3.0, 40, [[19.0, 7.0]; 2]);
}

#[test]
fn most_engines_can_be_slow() {
    reaction(3, 3.0, 40, [[55.0, 9.0], [85.0, 9.0]]);
}
