//! The faults that seeds have found, each in a small world. A change to routing gives every seed another run, but not these.

use cairn_routing::{Claim, Micros};

use super::plan::{BLOCK, Fleet, Scarce};
use crate::world::{Request, Settings, World, keys, seconds};

pub const FLEET: Fleet = Fleet {
    shape: crate::scenario::shapes::Shape::PLAIN,
    scarce: Scarce::Anything,
    engines: 1,
    with_adapter: 0,
    slots: 64,
    names_slots: true,
    memory_tokens: 16_000,
    step_tokens: 2_048,
    step_ms: 20,
    prefill_token_us: 80,
};

fn world_with(fleet: &Fleet) -> World {
    let mut world = World::new(&Settings::default());
    fleet.all().iter().for_each(|engines| engines.add_to(&mut world));
    world
}

/// A stream whose prompt begins like all others with this `text`. Each class is a tenant.
fn request(class: i32, text: u64, tokens: u32, output: u32) -> Request {
    Request {
        keys: keys(text, tokens / BLOCK),
        tokens,
        output,
        max_tokens: Some(output),
        streamed: true,
        claim: Claim {
            class,
            tenant: class as u64,
            ..Claim::default()
        },
        ..Request::default()
    }
}

/// Sends a request, and lets some seconds pass.
fn send(world: &mut World, request: Request, for_s: u64) -> usize {
    let id = world.send(0, request);
    world.run(seconds(for_s));
    id
}

#[test]
fn later_turn_without_memory_for_its_prefix_blocks_nobody() {
    let world = &mut world_with(&FLEET);
    send(world, request(10, 4, 100, 2), 1);
    send(world, request(0, 1, 8_000, 2), 2);
    send(world, request(0, 2, 8_200, 2_000), 2);
    let turn = send(world, request(0, 1, 10_500, 2), 1);
    let short = send(world, request(10, 3, 100, 2), 1);
    assert!(world.calls[short].is_served(), "{}", world.calls[turn].history());
}

#[test]
fn later_turn_leaves_the_memory_to_a_higher_class() {
    let world = &mut world_with(&FLEET);
    send(world, request(0, 1, 3_000, 2), 2);
    send(world, request(10, 2, 11_500, 500), 2);
    // A new router first holds this request for a few seconds.
    let waiting = send(world, request(10, 3, 5_000, 2), 5);
    let turn = send(world, request(0, 1, 3_100, 2), 30);
    let [waiting, turn] = [waiting, turn].map(|id| world.calls[id].sent.unwrap());
    assert!(waiting <= turn, "{waiting:?}, {turn:?}");
}

/// The light tenant has half of its own router's queue, but only a small share of all waiting requests.
#[test]
fn light_tenant_is_not_held_next_to_another_long_queue() {
    let world = &mut World::new(&Settings {
        routers: 2,
        ..Settings::default()
    });
    FLEET.all().iter().for_each(|engines| engines.add_to(world));
    // A new router holds further conversations once first turns fill half of the cache.
    send(world, request(0, 1, 11_500, 500), 2);
    for text in 100..112 {
        world.send(1, request(0, text, 5_000, 2));
    }
    let rival = send(world, request(0, 2, 5_000, 2), 1);
    assert!(world.is_held(&world.calls[rival]) && world.waiting(1).count() >= 10);
    let [long, short] = [5_000, 200].map(|tokens| {
        let mut light = request(0, tokens.into(), tokens, 2);
        (light.claim.tenant, light.claim.owner) = (1, 1);
        send(world, light, 0)
    });
    assert!(world.is_held(&world.calls[long]));
    assert!(!world.is_held(&world.calls[short]));
}

/// Whether a short prompt keeps its place before a `later` one, behind more long prompts than a queue scan passes over.
fn keeps_its_place_behind_a_long_queue(later: Request) -> bool {
    let world = &mut world_with(&FLEET);
    send(world, request(10, 1, 11_500, 500), 2);
    for text in 100..150 {
        send(world, request(10, text, 5_000, 2), 0);
    }
    world.run(seconds(5));
    let first = send(world, request(10, 2, 200, 2), 1);
    let later = send(world, later, 60);
    world.calls[first].sent.unwrap() <= world.calls[later].sent.unwrap()
}

#[test]
fn end_of_a_hold_passes_nobody_behind_a_long_queue() {
    let mut impatient = request(10, 3, 200, 2);
    impatient.claim.max_wait = seconds(1);
    assert!(keeps_its_place_behind_a_long_queue(impatient));
}

#[test]
fn lower_class_passes_nobody_behind_a_long_queue() {
    // The prompt is too short to begin a conversation, so it waits in another lane.
    assert!(keeps_its_place_behind_a_long_queue(request(0, 3, BLOCK - 1, 2)));
}

#[test]
fn slow_steps_make_no_prompt_a_long_one() {
    let world = &mut world_with(&Fleet { step_ms: 400, ..FLEET });
    let paced = |text, tokens, output| {
        let mut request = request(0, text, tokens, output);
        request.claim.tpot_slo = Some(Micros::from_ms(405));
        request
    };
    for text in 100..140 {
        send(world, paced(text, 100 * (1 + text as u32 % 4), 4), 3);
    }
    for text in 1..9 {
        send(world, paced(text, 10, 4), 0);
    }
    world.run(seconds(1));
    let short = send(world, paced(9, 400, 4), 0);
    assert!(world.calls[short].sent.is_some());
}

#[test]
fn clients_that_leave_early_do_not_enlarge_the_overdue_share() {
    let world = &mut world_with(&Fleet { slots: 2, ..FLEET });
    let low: Vec<_> = (0..100).map(|text| send(world, request(0, text, 50, 50), 0)).collect();
    // These requests keep the engine busy, but use a small part of what the router expects.
    let impatient = |text| Request {
        timeout: Some(Micros::from_ms(300)),
        ..request(10, text, 50, 200)
    };
    while world.now < seconds(90) {
        while world.waiting(0).filter(|call| call.request.claim.class == 10).count() < 4 {
            world.send(0, impatient(world.calls.len() as u64));
        }
        world.tick();
    }
    let calls = low.iter().map(|id| &world.calls[*id]);
    let overdue = calls.filter(|call| call.waited_until() >= seconds(30));
    let share = overdue.map(|call| call.engine_s).sum::<f64>() / 60.0;
    assert!((0.05..0.2).contains(&share), "{share}");
}
