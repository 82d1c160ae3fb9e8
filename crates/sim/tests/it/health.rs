//! Situations in which one rule about failures decides. `sick_fleets` draws whole fleets with faults.

use cairn_fleet::engine_model::ModelConfig;
use cairn_index::WorkerId;
use cairn_routing::{BreakerState, Claim, Micros};

use crate::scenario::{Arrivals, Client, Engines, Scenario, Texts, judge, play};
use crate::world::{Call, Request, Settings, World, seconds};

fn fleet(engines: usize) -> World {
    let mut world = World::new(&Settings::default());
    Engines::new(engines, ModelConfig::default()).add_to(&mut world);
    world
}

/// Short requests without a stream.
fn client(arrivals: Arrivals) -> Client {
    Client {
        streamed: false,
        ..Client::new(Claim::default(), arrivals, 200, 20)
    }
}

/// A client of which every engine fails this `share` of the requests.
fn broken_client(status: u16, share: f64, per_s: f64) -> Client {
    Client {
        errors: Some((status, share)),
        ..client(Arrivals::Random(per_s))
    }
}

fn request(output: u32, streamed: bool) -> Request {
    Request {
        tokens: 10,
        output,
        streamed,
        ..Request::default()
    }
}

/// Plays clients, and lets `act` look at each tick.
fn watch(world: &mut World, clients: &[Client], span_s: u64, mut act: impl FnMut(&mut World)) {
    let scenario = Scenario {
        clients: clients.into(),
        duration: seconds(span_s),
        ..Scenario::default()
    };
    scenario.play(world, |world, _| act(world));
}

/// The calls of client 0 that weren't served within this time, although the run went on for as long.
fn late(world: &World, limit_s: u64) -> usize {
    let due = |call: &Call| call.arrived.plus(seconds(limit_s));
    let judged = world
        .calls
        .iter()
        .filter(|call| call.request.client == 0 && due(call) < world.now);
    judged
        .filter(|call| !call.is_served() || call.ended > Some(due(call)))
        .count()
}

fn at_most(figure: usize, most: usize) {
    judge([(figure <= most, format!("{figure}, at most {most}"))]);
}

#[test]
fn impatient_clients_reveal_a_hung_engine() {
    let world = &mut fleet(2);
    world.engines[0].hangs = true;
    play(
        world,
        1,
        &[Client {
            timeout: Some(seconds(1)),
            ..client(Arrivals::users(1))
        }],
        seconds(120),
    );
    at_most(late(world, 1), 5);
}

#[test]
fn long_response_sits_out_a_short_stall() {
    let world = &mut fleet(2);
    let long = world.send(0, request(10_000, false));
    world.run(seconds(25));
    let engine = world.calls[long].decode_engine;
    for (hangs, span_s) in [(true, 10), (false, 200)] {
        world.engines[engine].hangs = hangs;
        play(world, 1, &[client(Arrivals::Random(1.0))], seconds(span_s));
    }
    assert!(world.calls[long].is_served() && world.calls[long].decode_engine == engine);
}

#[test]
fn stream_of_an_engine_that_hangs_for_ever_ends() {
    let world = &mut fleet(1);
    world.send(0, request(3_000, true));
    world.run(seconds(1));
    world.engines[0].hangs = true;
    assert!(world.settles_within(seconds(330)));
}

#[test]
fn requests_get_past_several_hung_engines() {
    let world = &mut fleet(8);
    watch(world, &[client(Arrivals::Random(100.0))], 60, |world| {
        for at in 0..5 {
            world.engines[at].hangs = world.now >= seconds(5 + 3 * at as u64);
        }
    });
    at_most(late(world, 30), 0);
}

/// The client repeats the request after each timeout, and the hung engines pass their health checks.
#[test]
fn request_that_hangs_engines_is_stopped() {
    let world = &mut fleet(10);
    let poison = Client {
        texts: Texts::Repeated,
        timeout: Some(seconds(90)),
        ..client(Arrivals::users(1))
    };
    watch(world, &[client(Arrivals::Random(2.0)), poison], 400, |world| {
        for engine in &mut world.engines {
            engine.hangs |= engine.calls.iter().any(|id| world.calls[*id].request.client == 1);
        }
    });
    at_most(world.engines.iter().filter(|engine| engine.hangs).count(), 2);
}

#[test]
fn engine_that_has_failed_gets_one_request_until_it_has_answered() {
    let (world, clients) = (&mut fleet(3), [client(Arrivals::Random(50.0))]);
    world.engines[0].errors = Some((500, 1.0));
    play(world, 1, &clients, seconds(5));
    (world.engines[0].errors, world.engines[0].hangs) = (None, true);
    let before = world.engines[0].received;
    play(world, 2, &clients, seconds(20));
    at_most((world.engines[0].received - before) as usize, 2);
}

/// Engines reject single requests with 503, for example for their priority.
#[test]
fn rejections_of_one_client_pause_no_engine() {
    let (world, mut avoided) = (&mut fleet(3), 0);
    watch(
        world,
        &[client(Arrivals::Random(10.0)), broken_client(503, 1.0, 2.0)],
        60,
        |world| {
            avoided += usize::from(
                world.is_due(seconds(1))
                    && world.routers[0].status(world.now).breaker(WorkerId(0)) != Some(BreakerState::Closed),
            );
        },
    );
    at_most(avoided, 10);
}

#[test]
fn errors_of_one_client_leave_retries_for_the_others() {
    // vLLM answers its open requests with status 500 when its scheduler dies.
    for errors in [None, Some((500, 1.0))] {
        let world = &mut fleet(4);
        let clients = [
            Client {
                output: [400; 2],
                ..client(Arrivals::Random(5.0))
            },
            broken_client(500, 1.0, 40.0),
        ];
        play(world, 1, &clients, seconds(20));
        world.engines[0].errors = errors;
        world.kill(0);
        play(world, 2, &clients, seconds(60));
        at_most(late(world, 20), 0);
    }
}

/// Only clients have the engines' key, so routers can neither probe them nor read their metrics.
#[test]
fn hung_engine_without_probes_is_left_and_used_again() {
    for per_s in [0.1, 5.0] {
        let (world, clients) = (&mut fleet(2), [client(Arrivals::Random(per_s))]);
        world
            .engines
            .iter_mut()
            .for_each(|engine| engine.serves_only_clients = true);
        play(world, 1, &clients, seconds(60));
        world.engines[0].hangs = true;
        play(world, 2, &clients, seconds(120));
        world.engines[0].hangs = false;
        let before = world.engines[0].received;
        play(world, 3, &clients, seconds(180));
        at_most(late(world, 12), 0);
        assert!(world.engines[0].received > before + 3);
    }
}

/// A proxy answers for engines that have died a moment before.
#[test]
fn request_is_not_blamed_for_engines_that_were_dead() {
    let (world, repeated) = (
        &mut fleet(2),
        Request {
            body: Some(1),
            ..request(5, false)
        },
    );
    world
        .engines
        .iter_mut()
        .for_each(|engine| engine.errors = Some((502, 1.0)));
    world.send(0, repeated.clone());
    world.run(seconds(1));
    (0..2).for_each(|at| world.kill(at));
    world.run(seconds(20));
    for at in 0..2 {
        world.engines[at].errors = None;
        world.change(at, |facts| facts.healthy = true);
    }
    let again = world.send(0, repeated);
    assert!(world.settles_within(seconds(60)) && world.calls[again].is_served());
}

/// Operators get a finding for an engine that stays slow.
#[test]
fn one_pause_is_no_lasting_slowdown() {
    let (world, mut findings) = (&mut fleet(4), 0);
    let users = Client {
        streamed: true,
        output: [60; 2],
        ..client(Arrivals::users(32))
    };
    watch(world, &[users], 40, |world| {
        world.engines[0].hangs = (seconds(20)..Micros::from_ms(22_500)).contains(&world.now);
        findings += usize::from(world.routers[0].status(world.now).condition(WorkerId(0)).stays_slow);
    });
    // The condition is sampled 200 times per second.
    at_most(findings, 20);
}
