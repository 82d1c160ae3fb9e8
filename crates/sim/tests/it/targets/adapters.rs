//! Engines with fewer slots than adapters: few requests wait for a slot, and waiting requests delay no others.

use cairn_fleet::engine_model::ModelConfig;
use cairn_routing::{Claim, Micros};

use super::stage::{engine, fleet, serve};
use crate::scenario::{Arrivals, Client, Run, judge};
use crate::world::{Call, Settings, World, seconds};

const ADAPTERS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

fn with_slots(engines: usize, max_loras: u32, routers: usize, step_s: f64) -> World {
    let config = ModelConfig {
        max_loras,
        ..engine(step_s, 6e-6, 2e-4)
    };
    let settings = Settings {
        routers,
        ..Settings::default()
    };
    fleet(&settings, engines, config, &ADAPTERS)
}

/// Four engines with two slots each get 120 requests in 12 s. Each response takes 2 s.
/// There are as many adapters as slots, and a fifth of the requests may wait for one.
fn sharing_slots(seed: u64, routers: usize, output: u32, omits_usage: bool) -> (bool, String) {
    let step_s = 2.0 / f64::from(output);
    let client = Client {
        adapters: &ADAPTERS,
        ..Client::new(
            Claim::default(),
            Arrivals::Burst(120, Micros::from_ms(100)),
            200,
            output,
        )
    };
    let mut world = with_slots(4, 2, routers, step_s);
    world
        .engines
        .iter_mut()
        .for_each(|engine| engine.omits_usage = omits_usage);
    let run = Run::new(world, seed, &[client], seconds(60));
    let all = run.of(0);
    // With a slot, the first token comes after two steps and a few prefills of 40 ms.
    let limit = Micros::from_seconds(2.0 * step_s + 0.2);
    let has_waited = |call: &&&Call| call.first_byte > Some(call.arrived.plus(limit));
    let (waited, p90_s) = (all.calls.iter().filter(has_waited).count(), all.first_token_s(0.9));
    let figures = format!("seed {seed}, {routers} routers, {output} tokens: {waited} of 120 waited, p90 {p90_s:.2} s");
    (all.served() == 120 && waited <= 24, figures)
}

#[test]
fn eight_adapters_share_eight_slots() {
    let variants = [(1, 1, 10), (2, 1, 10), (1, 1, 100), (1, 2, 100)];
    judge(variants.map(|(seed, routers, output)| sharing_slots(seed, routers, output, false)));
}

#[test]
fn adapters_share_slots_without_usage_reports() {
    judge((1..=20).map(|seed| sharing_slots(seed, 1, 10, true)));
}

/// One adapter has the only slot for 20 s, and eight requests for another adapter wait. Then a request for the base
/// model comes.
fn behind_waiting_adapter(name: &str, tokens: u32, (prompts, choices): (u32, u32), streamed: bool) -> (bool, String) {
    let client = |adapters, arrivals, prompt, output| Client {
        adapters,
        ..Client::new(Claim::default(), arrivals, prompt, output)
    };
    let mut world = with_slots(1, 1, 1, 0.02);
    world.change_ranks(0, |facts| facts.max_num_seqs = 64);
    let first = Client {
        prompt: [200, 900],
        ..client(&[""], Arrivals::Burst(12, Micros::from_ms(300)), 1, 4)
    };
    serve(&mut world, first);
    let clients = [
        client(&[""], Arrivals::ONCE, tokens, 4).after(seconds(2)),
        client(&["a"], Arrivals::ONCE, 50, 1_000),
        Client {
            prompts,
            choices,
            streamed,
            ..client(&["b"], Arrivals::Burst(8, Micros(0)), 1_000 / prompts, 4).after(seconds(1))
        },
    ];
    let run = Run::new(world, 0, &clients, seconds(30));
    let (took_s, waiting_s) = (run.of(0).whole_s(1.0), run.of(2).first_token_s(0.0));
    let figures = format!("{name}: took {took_s:.2} s, and the other adapter waited {waiting_s:.2} s");
    let is_served = run.calls().all(Call::is_served);
    (is_served && took_s < 2.0 && waiting_s > 15.0, figures)
}

#[test]
fn wait_for_a_slot_does_not_block_the_base_model() {
    judge([
        behind_waiting_adapter("short prompt", 100, (1, 1), true),
        behind_waiting_adapter("long prompt", 3_000, (1, 1), true),
        behind_waiting_adapter("behind choices", 100, (1, 12), true),
        behind_waiting_adapter("behind choices without a stream", 3_000, (1, 12), false),
        behind_waiting_adapter("behind batches", 3_000, (20, 1), true),
    ]);
}
