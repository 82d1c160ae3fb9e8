//! Random P/D fleets whose roles differ as in the official recipes: decode engines have small steps, and prefill engines have few slots
//! and slow steps. The twin of each fleet has decode engines that compute no prompts, so their steps can't matter there.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_index::{Role, WorkerId};
use cairn_routing::{Claim, Micros, QueueLimits, Targets};

use crate::scenario::{Arrivals, Client, Dice, Engines, Gate, Holds, Scenario, Texts, seeds};
use crate::world::{Request, Settings, World, keys, seconds};

const SEEDS: u64 = 6;
const BLOCK: u32 = 64;
/// Results count from the first time on, and requests arrive until the second.
const WARM_UP: Micros = seconds(40);
const DURATION: Micros = seconds(90);
const FIRST_TOKEN: Micros = seconds(3);

#[derive(Clone, Copy, Debug)]
struct Plan {
    seed: u64,
    routers: usize,
    prefill_engines: usize,
    decode_engines: usize,
    ranks: u32,
    prefill_slots: u32,
    prefill_step_s: f64,
    decode_step_tokens: u32,
    tpot_slo: Option<Micros>,
    streams: bool,
}

impl Plan {
    fn draw(seed: u64) -> Self {
        let dice = &mut Dice::new(seed);
        Self {
            seed,
            routers: dice.pick(&[1, 1, 2]),
            prefill_engines: dice.within(1..=3),
            decode_engines: dice.within(2..=4),
            ranks: dice.pick(&[1, 1, 4]),
            prefill_slots: dice.pick(&[8, 16, 256]),
            prefill_step_s: dice.pick(&[0.03, 0.1, 0.2]),
            decode_step_tokens: [32, 64, 128, 256, 1_536, 8_192][(seed % 6) as usize],
            tpot_slo: dice.chance(0.6).then_some(Micros::from_ms(50)),
            streams: dice.chance(0.8),
        }
    }

    fn engine(&self, role: Role) -> ModelConfig {
        let (max_batched_tokens, max_num_seqs, step_base_s) = match role {
            Role::Prefill => (8_192, self.prefill_slots, self.prefill_step_s),
            _ => (self.decode_step_tokens, self.decode_step_tokens.min(256), 0.03),
        };
        ModelConfig {
            block_size: BLOCK,
            max_batched_tokens,
            max_num_seqs,
            timing: Timing {
                ranks: self.ranks,
                step_base_s,
                prefill_token_s: 5e-5,
                expert_token_s: if self.ranks > 1 { 3e-6 } else { 0.0 },
                ..Timing::llama_70b_8gpu()
            },
            ..ModelConfig::default()
        }
    }

    /// Conversations have six turns, which begin with 4,000 tokens and add 1,600 on average.
    fn scenario(&self, serves_whole: bool) -> Scenario {
        let targets = Targets {
            first_token: Some(FIRST_TOKEN),
            output_token: self.tpot_slo,
            ..Targets::default()
        };
        let queue = Some(QueueLimits {
            targets,
            ..QueueLimits::default()
        });
        let roles = [
            (Role::Prefill, self.prefill_engines),
            (Role::Decode, self.decode_engines),
        ];
        let arrivals = Arrivals::Steady {
            count: 12 * self.prefill_engines as u32 * self.ranks.div_ceil(2),
            spread: seconds(20),
            pause: [3, 5].map(seconds),
        };
        let users = Client {
            texts: Texts::Conversations {
                turns: 6,
                added: [600, 3_300],
                longest: u32::MAX,
            },
            streamed: self.streams,
            ..Client::new(self.claim(), arrivals, 4_000, 60)
        };
        Scenario {
            settings: Settings {
                seed: self.seed,
                routers: self.routers,
                queue,
                ..Settings::default()
            },
            engines: roles
                .map(|(role, count)| Engines {
                    role,
                    serves_whole,
                    ..Engines::new(count, self.engine(role))
                })
                .into(),
            clients: vec![users],
            changes: Vec::new(),
            duration: DURATION,
            spare_routers: 0,
        }
    }

    fn world(&self, serves_whole: bool) -> World {
        self.scenario(serves_whole).world()
    }

    /// `look` sees the world at each tick.
    fn serve(&self, world: &mut World, mut look: impl FnMut(&mut World)) {
        self.scenario(true).play(world, |world, _| look(world));
        assert!(world.settles_within(seconds(600)), "{self:?}");
    }

    fn claim(&self) -> Claim {
        Claim {
            ttft_slo: Some(FIRST_TOKEN),
            tpot_slo: self.tpot_slo,
            ..Claim::default()
        }
    }

    fn request(&self, text: u64, tokens: u32) -> Request {
        Request {
            keys: keys(text, tokens / BLOCK),
            tokens,
            output: 60,
            max_tokens: Some(60),
            streamed: self.streams,
            claim: self.claim(),
            ..Request::default()
        }
    }
}

/// The workers that a router calls slow.
fn slow_workers(world: &World) -> Vec<usize> {
    let is_slow = |at: &usize| {
        let mut conditions =
            (world.routers.iter()).map(|router| router.status(world.now).condition(WorkerId(*at as u32)));
        conditions.any(|condition| condition.stays_slow)
    };
    (0..world.engines.len()).filter(is_slow).collect()
}

#[derive(Debug)]
struct Results {
    ttft_p90_s: f64,
    /// The mean signal for an autoscaler.
    prefill_engines: f64,
    /// Whether a request has waited in the queue beyond its TTFT SLO before the results count. The signal then rightly asks for more engines.
    had_backlog: bool,
    has_slow_worker: bool,
    /// The number of disaggregated requests.
    splits: usize,
}

fn run(plan: &Plan, decode_serves_whole: bool) -> Results {
    let (mut world, mut signals, mut has_slow_worker) = (plan.world(decode_serves_whole), Vec::new(), false);
    plan.serve(&mut world, |world| {
        if world.is_due(seconds(1)) && world.now >= WARM_UP {
            signals.push(world.routers[0].demand(world.now).engines_by_role().unwrap()[0]);
            has_slow_worker |= !slow_workers(world).is_empty();
        }
    });
    assert!(world.calls.iter().all(|call| call.is_served()), "{plan:?}");
    let counted = world.calls.iter().filter(|call| call.arrived >= WARM_UP);
    let times = counted.map(|call| call.first_token.unwrap().since(call.arrived).as_seconds());
    Results {
        ttft_p90_s: cairn_numbers::quantile(times, 0.9).unwrap(),
        prefill_engines: signals.iter().sum::<f64>() / signals.len() as f64,
        had_backlog: (world.calls.iter())
            .any(|call| call.arrived < WARM_UP && call.sent.unwrap().0.since(call.arrived) > FIRST_TOKEN),
        has_slow_worker,
        splits: world.calls.iter().filter(|call| call.is_split()).count(),
    }
}

/// Compares each fleet with its twin. Returns the results of the fleets.
#[expect(clippy::print_stdout, reason = "the results are for whoever repeats a seed")]
fn assert_like_twins(mut gate: Gate, plans: impl Iterator<Item = Plan>) -> Vec<Results> {
    let mut results = Vec::new();
    for plan in plans {
        let [own, twin] = [true, false].map(|decode_serves_whole| run(&plan, decode_serves_whole));
        println!("{plan:?}\n  {own:.2?}\n  {twin:.2?}");
        let mut bound = |rule, is_met| gate.record(plan.seed, rule, Holds::ExceptForOutliers, is_met);
        // The twin disaggregates every request. The TTFT p90 may be 1.5 times the twin's, and the prefill signal 1.3 times.
        bound("TTFT p90", own.ttft_p90_s <= 1.5 * twin.ttft_p90_s + 0.1);
        // In DP groups, the learned share of the experts differs by chance. Either twin's signal can be 1.5 times the other's.
        let signal_max = twin.prefill_engines * if plan.ranks > 1 { 1.5 } else { 1.3 };
        bound("prefill signal", own.prefill_engines <= signal_max || own.had_backlog);
        gate.record(
            plan.seed,
            "no slow worker",
            Holds::Always,
            !(own.has_slow_worker || twin.has_slow_worker),
        );
        results.push(own);
    }
    gate.assert_passes();
    results
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn unlike_roles_cost_no_time_and_no_engines() {
    assert_like_twins(Gate::of_search("ROLES"), seeds("ROLES", 0..SEEDS).map(Plan::draw));
}

const RECIPE: Plan = Plan {
    seed: 1,
    routers: 1,
    prefill_engines: 3,
    decode_engines: 3,
    ranks: 1,
    prefill_slots: 8,
    prefill_step_s: 0.1,
    decode_step_tokens: 64,
    tpot_slo: None,
    streams: true,
};

/// The decode engines have capacity and quicker steps, so the prefill engines get too few prompts to learn their costs.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn almost_unused_prefill_role_asks_for_no_more_engines() {
    let plan = Plan {
        routers: 2,
        decode_engines: 2,
        prefill_slots: 16,
        prefill_step_s: 0.4,
        decode_step_tokens: 1_536,
        ..RECIPE
    };
    let results = assert_like_twins(Gate::default(), (0..5).map(|seed| Plan { seed, ..plan }));
    let is_almost_unused = |results: &&Results| (1..64).contains(&results.splits) && !results.had_backlog;
    assert!(results.iter().filter(is_almost_unused).count() >= 3, "{results:?}");
}

#[test]
fn slow_engine_of_either_role_is_named_alone() {
    for engine in [1, 4] {
        let (mut world, mut named) = (RECIPE.world(true), Vec::new());
        world.engines[engine].model.set_slowdown(4.0);
        RECIPE.serve(&mut world, |world| {
            if world.now >= WARM_UP {
                named.extend(slow_workers(world));
            }
        });
        named.dedup();
        assert_eq!(named, [engine]);
    }
}

/// The only prefill engine is slow for the router's first requests, so the model of its role is wrong afterwards.
#[test]
fn disaggregation_resumes_after_the_prefill_role_was_slow() {
    let plan = Plan {
        prefill_engines: 1,
        decode_engines: 1,
        prefill_step_s: 0.03,
        decode_step_tokens: 8_192,
        ..RECIPE
    };
    let mut world = plan.world(true);
    // The second prompt of each pair finds the decode engine busy.
    let mut splits_in = |slowdown: f64, pairs: usize| {
        world.engines[0].model.set_slowdown(slowdown);
        let first = world.calls.len();
        for _ in 0..pairs {
            for _ in 0..2 {
                world.send(0, plan.request(world.calls.len() as u64, 6_000));
            }
            world.run(seconds(8));
        }
        world.calls[first..].iter().filter(|call| call.is_split()).count()
    };
    let [slow, _, recovered] = [(10.0, 10), (1.0, 30), (1.0, 10)].map(|(slowdown, pairs)| splits_in(slowdown, pairs));
    assert!((1..8).contains(&slow) && recovered >= 9, "{slow} {recovered}");
}

#[test]
fn only_decode_engines_show_and_share_their_slots() {
    let plan = Plan {
        prefill_engines: 1,
        decode_engines: 1,
        decode_step_tokens: 24,
        ..RECIPE
    };
    let mut world = plan.world(false);
    let slots = |world: &World, at: usize| world.routers[0].status(world.now).slots(WorkerId(at as u32));
    for text in 0..300 {
        world.send(0, plan.request(text, 500));
    }
    while slots(&world, 1) != Some(24) {
        assert!(world.now < DURATION, "the decode engine has shown no slots");
        assert_eq!(slots(&world, 0), None);
        world.tick();
    }
    let new = [Role::Prefill, Role::Decode].map(|role| world.add_engine(plan.engine(role), |facts| facts.role = role));
    assert_eq!(new.map(|at| slots(&world, at)), [None, Some(24)]);
}

/// The median errors of the predicted TTFT and TPOT, on one engine with small steps that has this role and computes all prompts.
fn prediction_errors(role: Role) -> [f64; 2] {
    let mut world = World::new(&Settings::default());
    world.add_engine(RECIPE.engine(Role::Decode), |facts| facts.role = role);
    // Each prefill takes 63 steps, so the engine computes prompts for three quarters of the time.
    for text in 0..40 {
        let request = Request {
            output: 300,
            max_tokens: Some(300),
            ..RECIPE.request(text, 4_000)
        };
        world.send(0, request);
        world.run(seconds(3));
    }
    let accuracy = world.routers[0].status(world.now).accuracy(cairn_fleet::POOL);
    [accuracy.first_token, accuracy.output_token].map(|errors| errors.unwrap().median)
}

/// Routers assume full-size steps on an engine without a role.
#[test]
fn learned_step_size_corrects_the_predicted_times() {
    let [learned, assumed] = [Role::Decode, Role::Both].map(prediction_errors);
    println!("{learned:.2?} instead of {assumed:.2?}");
    assert!(learned.iter().all(|error| *error < 0.15), "{learned:?}");
    assert!(assumed.iter().any(|error| *error > 0.3), "{assumed:?}");
}
