//! Ordinary loads under [`Difference`]s that must not matter. The soak also runs the scenarios of all other simulations under them.

mod images;
mod overload;

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_index::Role;
use cairn_routing::{Claim, Micros, PolicyConfig};

use crate::headroom::load::Load;
use crate::scenario::twin::Original;
use crate::scenario::{Arrivals, Client, Dice, Difference, Engines, Gate, Holds, Limit, Scenario, Texts, seeds};
use crate::world::{Settings, policy, seconds};

/// Engines of a 70B model, each with a cache of this many tokens.
pub fn engines(count: usize, cache_tokens: u32) -> Engines {
    let model = ModelConfig {
        block_size: 64,
        gpu_blocks: cache_tokens / 64,
        max_model_len: (cache_tokens / 2).min(200_000),
        max_num_seqs: 256,
        timing: Timing::llama_70b_8gpu(),
        ..ModelConfig::default()
    };
    Engines::new(count, model)
}

pub fn scenario(engines: Vec<Engines>, clients: Vec<Client>) -> Scenario {
    Scenario {
        settings: Settings {
            finds_stalls: false,
            ..Settings::default()
        },
        engines,
        clients,
        duration: seconds(90),
        ..Scenario::default()
    }
}

/// Users whose conversations begin with this range of tokens.
pub fn conversations(users: u32, prompt: [u32; 2]) -> Client {
    let arrivals = Arrivals::Users {
        count: users,
        spread: seconds(20),
        pause: [seconds(4), seconds(12)],
    };
    Client {
        prompt,
        output: [30, 200],
        limit: Limit::None,
        texts: Texts::Conversations {
            turns: 8,
            added: [200, 1_000],
            longest: 2 * prompt[1] + 8_000,
        },
        ..Client::new(Claim::default(), arrivals, 0, 0)
    }
}

/// Questions about this number of shared documents.
fn questions(per_s: f64, documents: u64) -> Client {
    Client {
        shared: 6_400,
        documents: [1, documents],
        prompt: [100, 600],
        output: [20, 200],
        ..Client::new(Claim::default(), Arrivals::Random(per_s), 0, 0)
    }
}

fn without_events(mut scenario: Scenario) -> Scenario {
    scenario.settings.caches.lost_one_in = 1;
    scenario
}

/// A load that takes about half of its fleet. Each fifth seed has a job next to chat.
fn draw(seed: u64) -> Scenario {
    if seed % 5 == 4 {
        return Load::draw(seed).scenario();
    }
    let dice = &mut Dice::new(seed);
    let count = dice.pick(&[3, 4, 8]);
    let workers = count as u32;
    let mut client = match dice.within(0..4) {
        0 => conversations(8 * workers, [1_000, 6_000]),
        1 => conversations(2 * workers, [15_000, 50_000]),
        2 => questions(f64::from(workers), 5 * u64::from(workers)),
        _ => Client {
            prompt: [200, 8_000],
            output: [20, 400],
            ..Client::new(Claim::default(), Arrivals::Random(1.5 * f64::from(workers)), 0, 0)
        },
    };
    client.claim.ttft_slo = dice.maybe(0.5, &[seconds(5)]);
    client.claim.tpot_slo = dice.maybe(0.3, &[Micros::from_ms(50)]);
    let all = Engines {
        names_slots: dice.coin(),
        ..engines(count, dice.pick(&[200_000, 600_000]))
    };
    let of = |role| Engines { role, ..all };
    let layout = match dice.chance(0.25) {
        true => vec![of(Role::Prefill), of(Role::Decode)],
        false => vec![all],
    };
    let mut scenario = scenario(layout, vec![client]);
    scenario.settings.seed = seed;
    scenario.settings.routers = dice.within(1..=2);
    if dice.coin() {
        scenario.settings.policy = policy(dice.pick(&PolicyConfig::NAMES));
    }
    if dice.chance(0.3) {
        without_events(scenario)
    } else {
        scenario
    }
}

#[test]
#[ignore = "slow; twelve runs for each seed"]
fn ordinary_differences_change_no_random_load() {
    let mut gate = Gate::of_search("TWINS");
    for seed in seeds("TWINS", 0..5) {
        println!("seed {seed}");
        let scenario = draw(seed);
        let mut original = Original::of_search(&scenario);
        for difference in Difference::ALL {
            if let Some(is_equal) = original.equals_twin(&[difference]) {
                gate.record(seed, difference, Holds::ExceptForOutliers, is_equal);
            }
        }
        if let Some(is_equal) = original.equals_twin(&Difference::pair(&scenario, &mut Dice::new(!seed))) {
            gate.record(seed, "two differences", Holds::ExceptForOutliers, is_equal);
        }
        gate.record(
            seed,
            "routers know the mean load",
            Holds::Always,
            original.is_load_known,
        );
    }
    gate.assert_passes();
}

#[track_caller]
fn assert_equals_twin(scenario: &Scenario, difference: Difference) {
    let mut original = Original::new(scenario);
    assert_eq!(original.equals_twin(&[difference]), Some(true));
    assert!(original.is_load_known);
}

#[test]
fn other_models_router_takes_no_share_of_the_workers() {
    let mut chat = conversations(40, [3_000, 3_000]);
    chat.output = [4, 4];
    assert_equals_twin(&scenario(vec![engines(8, 50_000)], vec![chat]), Difference::OtherModel);
}

#[test]
fn routers_share_their_history_without_kv_events() {
    for client in [conversations(24, [1_000, 6_000]), questions(4.0, 40)] {
        for name in ["kv", "lmetric", "sticky"] {
            let mut scenario = without_events(scenario(vec![engines(6, 200_000)], vec![client]));
            scenario.settings.policy = policy(name);
            assert_equals_twin(&scenario, Difference::MoreRouters);
        }
    }
}

#[test]
fn routers_know_the_progress_of_each_others_prefills() {
    let mut scenario = scenario(vec![engines(4, 600_000)], vec![conversations(8, [40_000, 90_000])]);
    scenario.settings.policy = policy("lmetric");
    assert_equals_twin(&scenario, Difference::MoreRouters);
}

#[test]
#[ignore = "slow; full engines"]
fn job_in_a_lower_class_takes_no_hits() {
    let chat = conversations(12, [15_000, 30_000]);
    assert_equals_twin(&scenario(vec![engines(4, 200_000)], vec![chat]), Difference::LowerJob);
}

#[test]
fn unused_class_slows_no_burst_and_takes_no_slots() {
    let burst = Client::new(Claim::default(), Arrivals::Burst(150, Micros::from_ms(20)), 100, 600);
    assert_equals_twin(
        &scenario(vec![engines(1, 600_000)], vec![burst]),
        Difference::UnusedClass,
    );
    let full = Engines {
        names_slots: true,
        ..engines(1, 600_000)
    };
    let users = Client::new(Claim::default(), Arrivals::users(256), 100, 600);
    assert_equals_twin(&scenario(vec![full], vec![users]), Difference::UnusedClass);
}

#[test]
#[ignore = "slow; four runs with full engines"]
fn job_with_choices_leaves_the_headroom() {
    let load = Load::new(1_000, Arrivals::Random(2.0));
    for load in [load, load.short_of_memory()] {
        assert_equals_twin(&load.scenario(), Difference::Choices);
    }
}
