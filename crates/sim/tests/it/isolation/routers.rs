//! Two routers at busy engines. Each test shows the gain from one queue rule for several routers.

use cairn_routing::{Claim, Micros};

use super::cases::FLEET;
use super::plan::Fleet;
use crate::scenario::{Arrivals, Client, Scenario};
use crate::world::{Call, Settings, World, seconds};

/// Users that send one prompt after another through a router.
fn flood(count: u32, tokens: u32, router: usize) -> Client {
    let (spread, pause) = (seconds(10), [25, 75].map(Micros::from_ms));
    Client {
        prompt: [tokens * 3 / 4, tokens],
        ..Client::new(Claim::default(), Arrivals::Users { count, spread, pause }, tokens, 4).through(router)
    }
}

fn run(fleet: Fleet, clients: Vec<Client>) -> World {
    let scenario = Scenario {
        settings: Settings {
            routers: 2,
            ..Settings::default()
        },
        engines: fleet.all().into(),
        clients,
        changes: Vec::new(),
        duration: seconds(90),
        spare_routers: 0,
    };
    scenario.run(|_, _| {})
}

/// Leaves out the first requests, from which the routers learn the engines' speed.
fn median_first_token_s(world: &World, client: usize) -> f64 {
    let counts = |call: &&Call| call.request.client == client && call.waited_until() > seconds(20);
    let time = |call: &Call| call.first_byte.unwrap_or(world.now).since(call.arrived).as_seconds();
    cairn_numbers::median(world.calls.iter().filter(counts).map(time)).unwrap()
}

fn large(engines: usize) -> Fleet {
    Fleet {
        engines,
        memory_tokens: 200_000,
        ..FLEET
    }
}

#[test]
fn short_prompts_of_one_router_do_not_starve_long_ones_of_another() {
    let world = run(large(1), vec![flood(1, 8_000, 0), flood(30, 1_500, 1)]);
    let wait_s = median_first_token_s(&world, 0);
    assert!(wait_s < 5.0, "{wait_s}");
}

#[test]
fn router_with_the_longer_queue_catches_up() {
    let fleet = Fleet {
        step_tokens: 8_192,
        ..large(2)
    };
    let world = run(fleet, vec![flood(60, 1_500, 0), flood(30, 400, 1)]);
    let [behind_s, other_s] = [0, 1].map(|client| median_first_token_s(&world, client));
    assert!(behind_s < 3.0 * other_s, "{behind_s}, {other_s}");
}
