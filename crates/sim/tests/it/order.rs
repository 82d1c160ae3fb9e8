//! The order in which requests leave the queue, before engines that compute one prompt at a time.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_routing::{Claim, DISPATCH_INTERVAL, Micros, QueueLimits, Refusal, Setting};

use crate::scenario::Dice;
use crate::world::{Call, Outcome, Request, Settings, World, keys, seconds};

const BLOCK: u32 = 64;

fn model(max_num_seqs: u32) -> ModelConfig {
    ModelConfig {
        block_size: BLOCK,
        max_model_len: 64_000,
        max_num_seqs,
        timing: Timing {
            step_base_s: 0.001,
            prefill_token_s: 100e-6,
            ..Timing::PLAIN
        },
        ..ModelConfig::default()
    }
}

fn fleet(engines: usize, limits: QueueLimits) -> World {
    let mut world = World::new(&Settings {
        queue: Some(limits),
        has_agents: false,
        ..Settings::default()
    });
    for _ in 0..engines {
        world.add_engine(model(1), |_| {});
    }
    world
}

fn request(world: &World, tokens: u32, claim: Claim) -> Request {
    Request {
        keys: keys(world.calls.len() as u64, tokens / BLOCK),
        tokens,
        output: 1,
        max_tokens: Some(1),
        streamed: true,
        claim,
        ..Request::default()
    }
}

fn offer(world: &mut World, tokens: u32, claim: Claim) -> usize {
    world.send(0, request(world, tokens, claim))
}

fn offer_many(world: &mut World, count: usize, tokens: u32, claim: Claim) -> Vec<usize> {
    (0..count).map(|_| offer(world, tokens, claim)).collect()
}

fn waiting(world: &World) -> usize {
    world.waiting(0).count()
}

fn sent(world: &World) -> usize {
    world.calls.iter().filter(|call| call.sent.is_some()).count()
}

fn wait_ms(world: &World, id: usize) -> u64 {
    world.calls[id].waited_until().since(world.calls[id].arrived).0 / 1_000
}

fn refusal(world: &World, id: usize) -> Option<&Refusal> {
    let Outcome::Refused(refusal) = world.calls[id].outcome()? else {
        return None;
    };
    Some(refusal)
}

fn finish(world: &mut World) {
    assert!(world.settles_within(seconds(600)), "requests starve");
}

/// Lets time pass until a call is sent. `act` runs once per dispatch interval.
fn run_until_sent(world: &mut World, id: usize, mut act: impl FnMut(&mut World)) {
    while world.calls[id].sent.is_none() {
        act(world);
        world.run(DISPATCH_INTERVAL);
        assert!(world.now < seconds(120), "{} starves", world.calls[id]);
    }
}

fn of_tenant(tenant: u64, weight: u32) -> Claim {
    Claim {
        tenant,
        owner: tenant,
        weight,
        ..Claim::default()
    }
}

fn of_class(class: i32) -> Claim {
    Claim {
        class,
        ..Claim::default()
    }
}

fn limited(requests: usize, refuses: bool) -> QueueLimits {
    QueueLimits {
        requests,
        refuses,
        ..QueueLimits::default()
    }
}

/// The world panics if a call ends twice.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn every_request_leaves_exactly_once() {
    for seed in 0..40 {
        let dice = &mut Dice::new(seed);
        let limits = QueueLimits {
            bytes: 1 << 20,
            ..limited(dice.within(5..400), dice.coin())
        };
        let world = &mut fleet(dice.within(1..6), limits);
        for _ in 0..300 {
            let [deadline, target, timeout] =
                [0.2, 0.3, 0.05].map(|share| dice.chance(share).then(|| Micros::from_ms(dice.within(1..9_000))));
            let claim = Claim {
                class: dice.within(-1..2),
                deadline,
                ttft_slo: target,
                is_sheddable: dice.chance(0.1),
                max_wait: Micros::from_ms(dice.pick(&[0, 3_000, u32::MAX.into()])),
                bytes: dice.within(0..20_000),
                ..of_tenant(dice.within(0..4), dice.within(1..4))
            };
            world.send(
                0,
                Request {
                    timeout,
                    ..request(world, dice.within(1..10_000), claim)
                },
            );
            world.run(Micros(DISPATCH_INTERVAL.0 * dice.within(0..3)));
            assert!(!limits.refuses || waiting(world) <= limits.requests);
            assert_eq!(world.routers[0].status(world.now).waiting(), waiting(world));
        }
        if dice.chance(0.2) {
            world.routers[0].configure(Setting::Queue(None));
            world.run(DISPATCH_INTERVAL);
            assert_eq!(waiting(world), 0);
        }
        finish(world);
        assert!(limits.refuses || !(0..300).any(|id| matches!(refusal(world, id), Some(Refusal::Full(_)))));
    }
}

#[test]
fn one_owner_leaves_a_quarter_of_the_places_whatever_its_ids_and_classes() {
    let world = &mut fleet(1, limited(8, true));
    for tenant in 0..20 {
        offer(
            world,
            8_000,
            Claim {
                class: tenant as i32 % 3,
                owner: 1,
                ..of_tenant(tenant, 1)
            },
        );
    }
    world.tick();
    assert_eq!(waiting(world), 6);
    offer(world, 8_000, of_tenant(2, 1));
    assert_eq!(waiting(world), 7);
}

#[test]
fn nothing_waits_while_engines_have_room() {
    let world = &mut fleet(4, QueueLimits::default());
    for _ in 0..200 {
        offer(world, 500, Claim::default());
        assert_eq!(waiting(world), 0);
        world.run(DISPATCH_INTERVAL);
    }
}

#[test]
fn low_class_does_not_starve_under_endless_overload() {
    let world = &mut fleet(2, QueueLimits::default());
    let first = offer_many(world, 20, 3_000, of_class(5));
    let low = offer(world, 20_000, Claim::default());
    run_until_sent(world, low, |world| _ = offer(world, 450, of_class(5)));
    assert!(first.iter().all(|urgent| wait_ms(world, *urgent) < wait_ms(world, low)));
}

#[test]
fn tenants_share_engine_time_by_weight() {
    let world = &mut fleet(2, QueueLimits::default());
    // The heavier tenant has longer prompts, which must not matter.
    for _ in 0..200 {
        offer(world, 2_000, of_tenant(1, 1));
        offer(world, 4_000, of_tenant(2, 3));
    }
    // Until just before the first ones are overdue.
    world.run(Micros::from_ms(29_800));
    let tokens = |tenant| {
        let own = world
            .calls
            .iter()
            .filter(|call| call.sent.is_some() && call.request.claim.tenant == tenant);
        own.map(|call| f64::from(call.request.tokens)).sum::<f64>()
    };
    let ratio = tokens(2) / tokens(1);
    assert!((2.6..3.4).contains(&ratio), "{ratio}");
}

#[test]
fn flood_of_one_tenant_hardly_delays_another() {
    let world = &mut fleet(4, QueueLimits::default());
    offer_many(world, 200, 4_000, of_tenant(1, 1));
    world.run(seconds(2));
    let chat = offer(world, 200, of_tenant(2, 1));
    finish(world);
    assert!(wait_ms(world, chat) <= 500, "{}", wait_ms(world, chat));
    assert!(world.now < seconds(22), "the engines stay busy");
}

#[test]
fn long_prompt_does_not_share_the_step_of_a_request_that_overtook_it() {
    for claim in [of_tenant(2, 1), of_tenant(1, 1)] {
        let world = &mut World::new(&Settings::default());
        world.add_engine(model(256), |_| {});
        offer_many(world, 20, 7_800, of_tenant(1, 1));
        world.run(Micros::from_ms(2_400));
        // Within one tenant, these prompts are overtaken for about five seconds.
        let chats = [(); 3].map(|()| {
            let chat = offer(world, 200, claim);
            world.run(Micros::from_ms(900));
            chat
        });
        finish(world);
        for chat in chats.map(|id| &world.calls[id]) {
            let mut later = world.calls[..20]
                .iter()
                .filter(|long| long.waited_until() >= chat.waited_until());
            assert!(later.clone().count() > 10 && later.all(|long| long.first_token > chat.first_token));
        }
    }
}

#[test]
fn short_requests_do_not_hold_a_long_prompt_back_from_an_engine_with_room() {
    for claim in [of_tenant(1, 1), of_tenant(2, 1)] {
        let world = &mut fleet(1, QueueLimits::default());
        offer_many(world, 3, 50, of_tenant(2, 1));
        offer(world, 8_000, claim);
        assert_eq!(sent(world), 4);
    }
}

#[test]
fn long_prompt_waits_for_memory_where_short_ones_can_pass_it() {
    let world = &mut World::new(&Settings::default());
    world.add_engine(
        ModelConfig {
            gpu_blocks: 1_001,
            ..model(256)
        },
        |facts| facts.capacity_tokens = 64_000,
    );
    let running = world.send(
        0,
        Request {
            output: 2_000,
            max_tokens: None,
            ..request(world, 57_000, Claim::default())
        },
    );
    world.run(seconds(6));
    let [long, short] = [8_000, 200].map(|tokens| offer(world, tokens, Claim::default()));
    finish(world);
    assert!(wait_ms(world, short) < 100 && world.calls[long].is_served());
    assert!(Some(world.calls[long].waited_until()) >= world.calls[running].ended);
}

#[test]
fn request_that_cannot_meet_its_deadline_is_refused_at_once() {
    let world = &mut fleet(1, QueueLimits::default());
    offer_many(world, 100, 4_000, Claim::default());
    world.run(seconds(4));
    let [late, urgent] = [0, 1].map(|class| {
        offer(
            world,
            4_000,
            Claim {
                deadline: Some(seconds(3)),
                ..of_class(class)
            },
        )
    });
    assert!(matches!(refusal(world, late), Some(Refusal::Deadline(_))));
    finish(world);
    assert!(world.calls[urgent].is_served());
}

#[test]
fn long_prompts_among_endless_short_ones_wait_for_half_a_minute() {
    let world = &mut fleet(2, QueueLimits::default());
    // Like users who wait for their answer.
    let refill = |world: &mut World| {
        if waiting(world) < 32 {
            offer(world, 2_000, Claim::default());
        }
    };
    let last = offer_many(world, 60, 2_000, Claim::default())[59];
    run_until_sent(world, last, refill);
    for long in offer_many(world, 6, 35_000, Claim::default()) {
        run_until_sent(world, long, refill);
        assert!(
            (3_000..40_000).contains(&wait_ms(world, long)),
            "{}",
            wait_ms(world, long)
        );
    }
}

#[test]
fn requests_that_can_meet_their_target_go_first_and_late_ones_keep_a_tenth() {
    let world = &mut fleet(2, QueueLimits::default());
    let claim = Claim {
        ttft_slo: Some(seconds(6)),
        ..Claim::default()
    };
    let backlog = offer_many(world, 400, 2_000, claim);
    world.run(seconds(8));
    let (before, mut fresh) = (sent(world), Vec::new());
    // A little more than the engines can take.
    for _ in 0..200 {
        fresh.push(offer(world, 2_000, claim));
        world.run(Micros::from_ms(100));
    }
    let of_backlog = backlog.iter().filter(|id| world.calls[**id].sent.is_some()).count() - before;
    assert!((16..26).contains(&of_backlog), "{of_backlog}");
    finish(world);
    assert!(fresh.iter().all(|id| wait_ms(world, *id) < 6_000));
    assert!(world.calls.iter().all(Call::is_served));
}

#[test]
fn sheddable_request_is_refused_only_instead_of_waiting() {
    let world = &mut fleet(1, QueueLimits::default());
    offer_many(
        world,
        2,
        12_000,
        Claim {
            ttft_slo: Some(Micros::from_ms(20)),
            is_sheddable: true,
            ..Claim::default()
        },
    );
    world.run(DISPATCH_INTERVAL);
    assert!(world.calls[0].sent.is_some());
    assert!(matches!(
        refusal(world, 1),
        Some(Refusal::Shed(_) | Refusal::Deadline(_))
    ));
}

#[test]
fn exceeded_limits_send_nothing_to_a_full_engine() {
    for (requests, max_wait) in [(10, Micros(u64::MAX)), (1_000, Micros::from_ms(500)), (0, Micros(0))] {
        let world = &mut fleet(1, limited(requests, false));
        offer_many(
            world,
            100,
            2_000,
            Claim {
                max_wait,
                ..of_class(-1)
            },
        );
        world.run(seconds(1));
        assert!(sent(world) < 10, "{}", sent(world));
        let urgent = offer(world, 2_000, of_class(1));
        finish(world);
        assert!(wait_ms(world, urgent) <= 200);
        assert!(world.calls.iter().all(Call::is_served));
    }
}

#[test]
fn full_queue_refuses_the_request_that_ranks_last() {
    for other in [
        of_class(1),
        Claim {
            tenant: 1,
            ..Claim::default()
        },
    ] {
        let world = &mut fleet(1, limited(8, true));
        let last = offer_many(world, 20, 8_000, of_class(0))[19];
        let newest = world.waiting(0).map(|call| call.id).max().unwrap();
        let light = offer(world, 8_000, other);
        world.tick();
        assert!(
            [last, newest]
                .iter()
                .all(|id| matches!(refusal(world, *id), Some(Refusal::Full(_))))
        );
        assert_eq!(waiting(world), 6);
        finish(world);
        assert!(world.calls[light].is_served());
    }
}
