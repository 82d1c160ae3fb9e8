//! The queue leaves no sequence slots empty: not with short responses, and not after an engine has changed its model.

use cairn_fleet::engine_model::ModelConfig;
use cairn_routing::{Claim, Micros, QueueLimits};

use super::stage::{claim, engine, fleet};
use crate::scenario::{Arrivals, Client, Engines, Limit, Run, judge, play};
use crate::world::{Call, Request, Settings, World, seconds};

fn with_16_slots(routers: usize, has_queue: bool) -> World {
    let mut world = World::new(&Settings {
        routers,
        queue: has_queue.then(QueueLimits::default),
        ..Settings::default()
    });
    let config = ModelConfig {
        max_num_seqs: 16,
        ..engine(0.2, 6e-6, 1e-4)
    };
    Engines {
        names_slots: true,
        ..Engines::new(1, config)
    }
    .add_to(&mut world);
    world
}

fn users(count: u32, output: u32) -> Client {
    Client {
        limit: Limit::Exact,
        ..Client::new(Claim::default(), Arrivals::users(count), 24, output)
    }
}

/// The requests of these clients that end within 30 s.
fn served(mut world: World, clients: &[Client]) -> usize {
    let earlier = world.calls.len();
    play(&mut world, 0, clients, seconds(30));
    world.calls[earlier..].iter().filter(|call| call.is_served()).count()
}

/// The queue may cost 7 % of the throughput.
#[test]
fn short_responses_keep_all_slots_busy() {
    let variants = [
        (1, [1, 1], Limit::Exact, false),
        (1, [1, 1], Limit::None, true),
        (3, [1, 1], Limit::Exact, false),
        (1, [2, 2], Limit::Exact, true),
        (1, [4, 4], Limit::None, false),
        (1, [8, 8], Limit::Exact, false),
        (1, [1, 12], Limit::Exact, true),
    ];
    judge(variants.map(|variant @ (routers, [most, others], limit, streamed)| {
        let clients = [users(52, most), users(12, others)].map(|client| Client {
            limit,
            streamed,
            ..client
        });
        let [queued, direct] = [true, false].map(|has_queue| served(with_16_slots(routers, has_queue), &clients));
        let figures = format!("{variant:?}: {queued} served, and {direct} without the queue");
        (100 * queued >= 93 * direct, figures)
    }));
}

/// Long responses hold all slots but two. Two full steps of short requests would need over 3 s to pass through those.
#[test]
fn short_responses_wait_in_the_router_if_few_slots_turn_over() {
    let clients = [
        Client::new(claim(1, [0, 0]), Arrivals::ONCE, 24, 1).after(seconds(50)),
        Client::new(Claim::default(), Arrivals::Burst(14, Micros(0)), 24, 300),
        users(64, 1).after(seconds(2)),
    ];
    let took_s = Run::new(with_16_slots(1, true), 0, &clients, seconds(55))
        .of(0)
        .whole_s(1.0);
    assert!(took_s < 2.0, "{took_s}");
}

#[test]
fn engine_with_a_new_model_keeps_no_reserve_for_the_old_one() {
    let served_after = |voice_requests| {
        let mut world = fleet(&Settings::default(), 1, engine(0.02, 1e-3, 5e-5), &[]);
        world.change_ranks(0, |facts| facts.pool = "voice".into());
        for _ in 0..voice_requests {
            world.run(Micros::from_ms(500));
            let request = Request {
                pool: "voice",
                claim: claim(1, [0, 40]),
                tokens: 100,
                output: 40,
                streamed: true,
                ..Request::default()
            };
            world.send(0, request);
        }
        assert!(world.settles_within(seconds(5)) && world.calls.iter().all(Call::is_served));
        world.change_ranks(0, |facts| facts.pool = cairn_fleet::POOL.into());
        served(world, &[users(48, 40)])
    };
    let [used, fresh] = [24, 0].map(served_after);
    assert!(
        fresh > 400 && 100 * used >= 95 * fresh,
        "{used}, but {fresh} on a fresh engine"
    );
}
