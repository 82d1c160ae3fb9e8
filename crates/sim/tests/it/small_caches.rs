//! Short turns on slow engines whose caches keep few conversations. Such turns wait in the engine, and can lose their prefixes there.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_fleet::{POOL, Router};
use cairn_index::Role;
use cairn_routing::{Claim, Micros, WaitReason};

use crate::scenario::{Arrivals, Client, Dice, Engines, Scenario, Tally, Texts, seeds};
use crate::world::{Outcome, World, seconds};

const BLOCK: u32 = 16;
const PROMPT: u32 = 1_600;
const TURNS: u32 = 12;

/// An engine's cache keeps `kept` conversations, and four shared prefixes of `shared` tokens.
#[derive(Clone, Copy, Debug)]
struct Load {
    seed: u64,
    engines: usize,
    routers: usize,
    kept: u32,
    shared: u32,
    output: u32,
    /// Users for each conversation that the caches keep.
    crowding: f64,
    /// The time within which the users begin.
    spread: Micros,
}

impl Load {
    fn draw(seed: u64) -> Self {
        let dice = &mut Dice::new(seed);
        Self {
            seed,
            engines: dice.within(1..=2),
            routers: dice.within(1..=3),
            kept: dice.pick(&[10, 14, 19]),
            shared: dice.pick(&[0, 0, PROMPT]),
            output: dice.pick(&[2, 2, 3, 8]),
            crowding: dice.pick(&[1.5, 2.0, 3.0]),
            spread: seconds(dice.pick(&[1, 30])),
        }
    }

    fn scenario(self) -> Scenario {
        let model = ModelConfig {
            block_size: BLOCK,
            gpu_blocks: (self.kept * (PROMPT + 8 * TURNS) + 4 * self.shared) / BLOCK + 1,
            max_model_len: 4_096,
            timing: Timing {
                step_base_s: 0.02,
                prefill_token_s: 1e-3,
                ..Timing::default()
            },
            ..ModelConfig::default()
        };
        let users = Arrivals::Users {
            count: (self.crowding * f64::from(self.kept) * self.engines as f64) as u32,
            spread: self.spread,
            pause: [Micros::from_ms(200), seconds(1)],
        };
        let client = Client {
            shared: self.shared,
            documents: [1, 4],
            texts: Texts::Conversations {
                turns: TURNS,
                added: [8, 8],
                longest: 4_000,
            },
            ..Client::new(Claim::default(), users, PROMPT, self.output)
        };
        let mut scenario = Scenario {
            engines: vec![Engines::new(self.engines, model)],
            clients: vec![client],
            duration: seconds(300),
            ..Scenario::default()
        };
        scenario.settings.seed = self.seed;
        scenario.settings.routers = self.routers;
        scenario
    }
}

/// Plays a scenario on engines with this share of [false misses](cairn_fleet::Engine::false_misses).
fn play(scenario: &Scenario, false_misses: Option<f64>, mut look: impl FnMut(&World)) -> World {
    let mut world = scenario.world();
    for engine in &mut world.engines {
        engine.false_misses = false_misses;
    }
    scenario.play_alone(&mut world, |world, _| look(world));
    world
}

fn held_requests(world: &World) -> usize {
    let of_router = |router: &Router| {
        let reasons = router.waiting().map(|id| router.wait_reason(world.now, POOL, id));
        reasons.filter(|reason| *reason == Some(WaitReason::WorkingSet)).count()
    };
    world.routers.iter().map(of_router).sum()
}

fn served(world: &World) -> f64 {
    world.calls.iter().filter(|call| call.is_served()).count() as f64
}

/// The prompt tokens that the engines have computed for a served request, on average.
fn computed_tokens(world: &World) -> f64 {
    let computed = world.calls.iter().filter_map(|call| match call.outcome()? {
        Outcome::Served { cached_tokens } => Some(f64::from(call.request.tokens - cached_tokens)),
        _ => None,
    });
    computed.sum::<f64>() / served(world)
}

/// Without any loss, a conversation computes its own tokens once.
fn computations_per_conversation(world: &World) -> f64 {
    computed_tokens(world) * f64::from(TURNS) / f64::from(PROMPT + BLOCK * TURNS)
}

#[test]
#[ignore = "slow; five minutes of overload in each run"]
fn conversations_keep_small_caches() {
    let mut computations = Vec::new();
    for seed in seeds("SMALL", 0..8) {
        let load = Load::draw(seed);
        let world = play(&load.scenario(), Some(0.0), |_| {});
        let times = computations_per_conversation(&world);
        println!("{load:?}: {} served, computed {times:.2} times", served(&world));
        computations.push(times);
    }
    // Conversations that evict each other are computed in each of their turns. A burst at the start can cause that for a while.
    let times_max = 2.0;
    if let Some(tally) = Tally::of_search("SMALL") {
        for times in computations {
            tally.count("computed less than twice", times < times_max);
        }
    } else {
        let mean = computations.iter().sum::<f64>() / computations.len() as f64;
        assert!(mean < times_max, "{computations:.2?}");
    }
}

/// Shared prefixes take a third of the cache, which the routers can only learn from losses.
#[test]
#[ignore = "slow; five minutes of overload in each run"]
fn reported_hits_show_losses_that_the_index_does_not() {
    let [reported, unreported] = [Some(0.0), None].map(|false_misses| {
        let served_with = |seed| {
            let load = Load {
                engines: 1,
                kept: 10,
                shared: PROMPT,
                crowding: 3.0,
                ..Load::draw(seed)
            };
            served(&play(&load.scenario(), false_misses, |_| {}))
        };
        (0..6).map(served_with).sum::<f64>()
    });
    println!("{reported} served, and {unreported} without reports");
    assert!(reported > 1.1 * unreported);
}

#[test]
#[ignore = "slow; five minutes in each run"]
fn false_misses_hold_no_conversation_that_fits() {
    for seed in 0..3 {
        let load = Load {
            kept: 30,
            shared: 0,
            crowding: 0.5,
            ..Load::draw(seed)
        };
        let mut scenario = load.scenario();
        if seed == 2 {
            let all = scenario.engines[0];
            scenario.engines = Vec::from([Role::Prefill, Role::Decode].map(|role| Engines { role, ..all }));
        }
        for false_misses in [None, Some(0.05), Some(0.15), Some(0.5), Some(1.0)] {
            let mut held = 0;
            let world = play(&scenario, false_misses, |world| {
                // A new router holds its first burst in any case.
                if world.now > seconds(60) {
                    held = held.max(held_requests(world));
                }
            });
            println!("{load:?}, {false_misses:?}: {} served", served(&world));
            assert_eq!(held, 0, "{load:?}, {false_misses:?}");
        }
    }
}

/// A lower trust makes later turns seem longer. Routers must not learn from those turns that prefills are many times faster.
#[test]
#[ignore = "slow; five minutes in each run"]
fn false_misses_cost_little_throughput() {
    let load = Load {
        kept: 30,
        shared: 0,
        crowding: 0.5,
        ..Load::draw(2)
    };
    let mut scenario = load.scenario();
    let all = scenario.engines[0];
    scenario.engines = Vec::from([Role::Prefill, Role::Decode].map(|role| Engines { role, ..all }));
    let served_with = |share| served(&play(&scenario, Some(share), |_| {}));
    let best = served_with(0.0);
    for (share, kept_min) in [(0.05, 0.95), (0.15, 0.85), (0.5, 0.6)] {
        let kept = served_with(share) / best;
        assert!(kept > kept_min, "{share}: {kept:.2}");
    }
}
