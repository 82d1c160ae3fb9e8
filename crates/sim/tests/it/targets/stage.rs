//! The fleet of a run, and what its routers see before the clients come.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_routing::{Claim, Micros};

use crate::scenario::{Arrivals, Client, Engines, play};
use crate::world::{Settings, World, seconds};

/// An engine with these times for an empty step, for each sequence in it, and for each prompt token.
pub fn engine(step_base_s: f64, decode_sequence_s: f64, prefill_token_s: f64) -> ModelConfig {
    ModelConfig {
        timing: Timing {
            step_base_s,
            decode_sequence_s,
            prefill_token_s,
            prefill_pair_s: 2e-9,
            decode_context_s: 5.2e-8,
            ..Timing::default()
        },
        max_model_len: 60_000,
        ..ModelConfig::default()
    }
}

/// A claim with TTFT and TPOT SLOs in ms; 0 for none.
pub fn claim(class: i32, [first_ms, token_ms]: [u64; 2]) -> Claim {
    let target = |ms| (ms > 0).then(|| Micros::from_ms(ms));
    Claim {
        class,
        ttft_slo: target(first_ms),
        tpot_slo: target(token_ms),
        ..Claim::default()
    }
}

pub fn fleet(settings: &Settings, engines: usize, config: ModelConfig, adapters: &'static [&'static str]) -> World {
    let mut world = World::new(settings);
    Engines {
        adapters,
        ..Engines::new(engines, config)
    }
    .add_to(&mut world);
    world.run(seconds(1));
    world
}

/// Serves the requests of a client that stops by itself.
pub fn serve(world: &mut World, client: Client) {
    let Arrivals::Burst(count, interval) = client.arrivals else {
        panic!("{client:?} never stops")
    };
    play(world, 0, &[client], Micros(1 + interval.0 * u64::from(count)));
    assert!(world.settles_within(seconds(60)));
}

/// Shows each router prompts of several lengths, and batches of up to `most` requests.
pub fn teach(world: &mut World, claim: Claim, most: u32) {
    for router in 0..world.routers.len() {
        let prompts = [200, 1_500, 600, 2_500, 300, 1_000].map(|tokens| Client::new(claim, Arrivals::ONCE, tokens, 8));
        let batches = [2, most / 2, most].map(|count| Client::new(claim, Arrivals::Burst(count, Micros(0)), 30, 30));
        for client in prompts.into_iter().chain(batches) {
            serve(world, client.through(router));
        }
    }
}

/// Caches the shared prefix on one engine, in four turns that each take a quarter of the whole prefill.
pub fn cache_shared_prefix(world: &mut World, claim: Claim, tokens: u32) {
    for quarters in 1..=4 {
        let turn = Client {
            shared: tokens * quarters / 4,
            ..Client::new(claim, Arrivals::ONCE, 1, 2)
        };
        serve(world, turn.through(0));
    }
}
