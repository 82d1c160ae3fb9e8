//! Agents whose conversations need several times the caches, under [`Difference`]s that must not cost them the working set.

use cairn_index::{Role, WorkerId};
use cairn_routing::Claim;

use super::{conversations, engines, scenario};
use crate::scenario::twin::{Figures, Original};
use crate::scenario::{Arrivals, Client, Dice, Difference, Engines, Gate, Holds, Scenario, Texts, seeds};
use crate::world::seconds;

const DIFFERENCES: [Difference; 2] = [Difference::NoStreams, Difference::AsImages];
const CACHE_TOKENS: u32 = 150_000;

/// Conversations last for minutes, so a new one waits for as long.
fn agents(engines: Vec<Engines>, users: u32, prompt: u32) -> Scenario {
    let client = Client {
        arrivals: Arrivals::Users {
            count: users,
            spread: seconds(20),
            pause: [seconds(1), seconds(6)],
        },
        output: [20, 60],
        texts: Texts::Conversations {
            turns: 40,
            added: [50, 200],
            longest: 2 * prompt + 8_000,
        },
        ..conversations(users, [prompt; 2])
    };
    Scenario {
        duration: seconds(300),
        ..scenario(engines, vec![client])
    }
}

/// Engines that prefill many times more slowly than a new router assumes. A full step takes longer than a stall does on a GPU.
fn on_slow_engines(seed: u64, prefill_token_s: f64, prompt: u32) -> Scenario {
    let mut all = engines(2, 48_000);
    all.model.timing.prefill_token_s = prefill_token_s;
    all.model.timing.step_base_s = 0.02;
    let mut scenario = agents(vec![all], 80, prompt);
    scenario.duration = seconds(150);
    scenario.settings.seed = seed;
    scenario.settings.finds_stalls = true;
    let client = &mut scenario.clients[0];
    client.output = [8, 8];
    client.texts = Texts::Conversations {
        turns: 40,
        added: [30, 40],
        longest: 9_000,
    };
    scenario
}

fn draw(seed: u64) -> Scenario {
    let dice = &mut Dice::new(seed);
    let count = dice.pick(&[2, 3]);
    let prompt = dice.pick(&[8_000, 12_000]);
    let users = dice.pick(&[2, 3, 4]) * count as u32 * CACHE_TOKENS / prompt;
    let all = engines(count, CACHE_TOKENS);
    let layout = match dice.chance(0.25) {
        true => Vec::from([Role::Prefill, Role::Decode].map(|role| Engines { role, ..all })),
        false => vec![all],
    };
    let mut scenario = agents(layout, users, prompt);
    scenario.settings.seed = seed;
    scenario.settings.routers = dice.within(1..=2);
    scenario
}

#[test]
#[ignore = "slow; five minutes of overload in each run"]
fn differences_cost_no_random_overload_its_working_set() {
    let mut gate = Gate::of_search("TWINS");
    for seed in seeds("TWINS", 0..2) {
        println!("seed {seed}");
        let scenario = draw(seed);
        let mut original = Original::new(&scenario);
        for difference in DIFFERENCES {
            if let Some(is_equal) = original.equals_twin(&[difference]) {
                gate.record(seed, difference, Holds::ExceptForOutliers, is_equal);
            }
        }
    }
    gate.assert_applied(&DIFFERENCES);
    gate.assert_passes();
}

/// Without streams, a router measures nothing before the first response ends, and sends far more prompts than the engines have computed.
/// Over 160 generated loads, that cost 6 % of the requests on average. Ten loads lost at least 30 %, and the worst one 91 %.
#[test]
#[ignore = "slow; minutes of overload in each run"]
fn slow_engines_keep_the_working_set_without_streams() {
    let loads = [
        (0.6e-3, 5_000, 8),
        (1e-3, 2_700, 8),
        (1.2e-3, 2_000, 8),
        (1.2e-3, 5_000, 8),
        (1.2e-3, 2_700, 30),
    ];
    for (seed, (prefill_token_s, prompt, output)) in (0..).zip(loads.into_iter().flat_map(|load| [load; 2])) {
        let mut original = on_slow_engines(seed, prefill_token_s, prompt);
        original.settings.routers = 1 + seed as usize % 2;
        original.clients[0].output = [output; 2];
        let twin = Difference::NoStreams.apply(&original).unwrap();
        let [streamed, silent] = [original, twin].map(|scenario| {
            let mut world = scenario.world();
            for engine in &mut world.engines {
                engine.delays_probes = true;
            }
            let mut stalls = 0;
            scenario.play_alone(&mut world, |world, _| {
                let status = world.routers[0].status(world.now);
                let is_stalled = |worker| status.condition(WorkerId(worker)).stalled.is_some();
                stalls += u32::from((0..2).any(is_stalled));
            });
            let served = world.calls.iter().filter(|call| call.is_served()).count();
            (served, Figures::of(&world, 1).hit_rate, stalls)
        });
        println!("seed {seed}: served, hit rate and stalls are {streamed:.2?} with streams, and {silent:.2?} without");
        assert_eq!([streamed.2, silent.2], [0; 2], "seed {seed}");
        assert!(4 * silent.0 > 3 * streamed.0 && silent.1 > 0.85, "seed {seed}");
    }
}

/// New conversations are admitted after 45 s, and evict the others. The hit rate falls from 96 to 70 %.
#[test]
#[ignore = "slow; five minutes of overload in each run"]
fn agents_without_a_keep_alive_lose_the_working_set() {
    let hit_rate = |max_wait| {
        let mut scenario = agents(vec![engines(2, CACHE_TOKENS)], 75, 12_000);
        scenario.clients[0].streamed = false;
        scenario.clients[0].claim.max_wait = max_wait;
        Figures::of(&scenario.run(|_, _| {}), 1).hit_rate
    };
    let [kept_alive, silent] = [Claim::default().max_wait, Claim::SILENT_WAIT].map(hit_rate);
    assert!(
        kept_alive > 0.9 && silent < kept_alive - 0.15,
        "{kept_alive:.2} {silent:.2}"
    );
}

#[test]
#[ignore = "slow; minutes of overload in each run"]
fn images_keep_the_working_set_only_with_usage() {
    let as_text = Scenario {
        duration: seconds(150),
        ..agents(vec![engines(2, CACHE_TOKENS)], 75, 12_000)
    };
    let as_images = Difference::AsImages.apply(&as_text).unwrap();
    let runs = [(&as_text, false), (&as_images, false), (&as_images, true)];
    let [text, learned, unlearned] = runs.map(|(scenario, omits_usage)| {
        let mut world = scenario.world();
        for engine in &mut world.engines {
            engine.omits_usage = omits_usage;
        }
        scenario.play_alone(&mut world, |_, _| {});
        Figures::of(&world, 1).hit_rate
    });
    println!("hit rates: {text:.2} as text, {learned:.2} as images, {unlearned:.2} without usage");
    assert!(learned > text - 0.08 && unlearned < text / 2.0);
}
