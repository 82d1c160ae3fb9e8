//! Two routers at busy engines. Each test shows what one of the queue's rules for them gains.

use cairn_routing::{Claim, Micros};

use super::cases::FLEET;
use super::clients::Clients;
use super::plan::{Client, Fleet, Plan, Prompts};
use crate::world::{Call, Settings, World, seconds};

/// Users that send one prompt after another through a router.
fn flood(users: usize, tokens: u32, router: usize) -> Client {
    Client {
        is_light: false,
        users,
        starts_s: 0,
        pause_ms: 50,
        prompts: Prompts::Unique,
        tokens,
        output: 4,
        names_limit: true,
        streams: true,
        reads_percent: None,
        timeout_s: None,
        adapter: "",
        router: Some(router),
        claim: Claim::default(),
    }
}

fn run(fleet: Fleet, clients: Vec<Client>) -> World {
    let plan = Plan {
        settings: Settings {
            routers: 2,
            ..Settings::default()
        },
        fleet,
        clients,
        changes: Vec::new(),
        flushes: false,
    };
    let (mut world, mut clients) = (World::new(&plan.settings), Clients::new(&plan));
    (0..plan.fleet.engines).for_each(|_| plan.fleet.add_engine(&mut world));
    while world.now < seconds(90) {
        clients.act(&mut world);
        world.tick();
    }
    world
}

/// Leaves out the first requests, from which the routers learn the engines' speed.
fn median_first_token_s(world: &World, client: usize) -> f64 {
    let counts = |call: &&Call| call.request.client == client && call.waited_until() > seconds(20);
    let time = |call: &Call| call.first_byte.unwrap_or(world.now).since(call.arrived);
    let mut times: Vec<Micros> = world.calls.iter().filter(counts).map(time).collect();
    times.sort_unstable();
    times[times.len() / 2].as_seconds()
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
