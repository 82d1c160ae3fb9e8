//! Thundering herds: bursts of requests with one prefix, and several routers that choose at the same time.
//!
//! R and M numbers are cases of tests/CASES.md.

use crate::fixtures;

use std::collections::BTreeMap;

use crate::fixtures::{keys, request, workers};
use crate::simulated_engines::World;
use cairn_index::Role;
use cairn_routing::{MAX_FRAME_KEYS, Micros, RequestFacts};

/// A prompt of 8,000 shared tokens and a different ending.
fn burst_prompt(prefix: u64, own: u64) -> Vec<cairn_blocks::BlockKey> {
    let mut all = keys(prefix, 500);
    all.extend(keys(own.wrapping_mul(31) + 1_000_000, 4));
    all
}

/// Sends a burst of 16 requests through the routers in turn, `gap` apart. Returns how many prefills computed the
/// prefix, by worker.
fn cold_prefills(routers: usize, gap: Micros, prefix: u64) -> BTreeMap<u32, u32> {
    let mut world = World::new(routers, &workers(4));
    world.run(Micros::from_ms(500 + prefix % 50));
    for i in 0..16u64 {
        world.send(
            i as usize % routers,
            &burst_prompt(prefix, prefix * 100 + i),
            8_064,
            Micros::from_ms(2_000),
        );
        world.run(gap);
    }
    world.run(Micros::from_ms(60_000));
    assert!(world.routers.iter().all(|r| r.reservations() == 0));
    world.cold
}

#[test]
fn burst_computes_a_cold_prefix_at_most_twice() {
    // M7
    for prefix in 1..=20 {
        for gap in [0, 1, 5, 20, 100] {
            for routers in [1, 2] {
                let cold = cold_prefills(routers, Micros::from_ms(gap), prefix);
                let paid: u32 = cold.values().sum();
                assert!(
                    paid <= 2,
                    "prefix {prefix}, {gap} ms apart, {routers} routers: {cold:?}"
                );
            }
        }
    }
}

#[test]
fn equal_prompts_are_computed_by_few_workers() {
    for gap in [5, 20, 50] {
        let mut workers = workers(8);
        for worker in &mut workers {
            // Far less than all requests would take if they didn't share their blocks.
            worker.capacity_tokens = 131_072;
        }
        let mut world = World::new(1, &workers);
        world.run(Micros::from_ms(500));
        for _ in 0..64 {
            world.send(0, &keys(1, 1_000), 16_010, Micros::from_ms(2_000));
            world.run(Micros::from_ms(gap));
        }
        world.run(Micros::from_ms(60_000));
        // Those that come after the first prefill join large batches, which pays for one more copy.
        assert!(
            world.cold.values().sum::<u32>() <= if gap < 50 { 2 } else { 3 },
            "{gap} ms apart: {:?}",
            world.cold
        );
    }
}

#[test]
fn cold_prompts_use_all_idle_prefill_workers() {
    let mut workers = workers(6);
    for (at, worker) in workers.iter_mut().enumerate() {
        worker.role = if at < 4 { Role::Prefill } else { Role::Decode };
        worker.decode_serves_whole = false;
    }
    let mut routing = fixtures::core(3, &workers);
    let mut prefills = BTreeMap::<u32, u32>::new();
    for i in 0..32u64 {
        let now = Micros::from_ms(i * 2_000);
        let prompt = keys(100 + i, 200);
        let facts = RequestFacts {
            keys: &prompt,
            may_split: true,
            ..request(3_210)
        };
        let choice = routing
            .decide(now, &facts, &|_| cairn_routing::Reuse::default())
            .unwrap();
        let cairn_routing::Plan::Split { prefill, .. } = choice.plan else {
            panic!("{choice:?}")
        };
        *prefills.entry(prefill.0).or_default() += 1;
        let mut ticket = routing.reserve(now, &choice, &facts).unwrap();
        // Engines of one kind differ by a few percent.
        let took = Micros::from_ms(250 + u64::from(prefill.0) * 3);
        routing.prefill_done(now.plus(took), &mut ticket);
        routing.first_token(now.plus(took), &mut ticket);
        let done = cairn_routing::Ending::Done { cached_tokens: None };
        routing.finish(now.plus(Micros::from_ms(1_000)), ticket, done, None);
    }
    assert!(
        prefills.len() == 4 && prefills.values().all(|n| *n >= 4),
        "{prefills:?}"
    );
}

#[test]
fn frames_have_at_most_the_maximum_number_of_keys() {
    // INV-12
    let mut world = World::new(1, &workers(4));
    for i in 0..100 {
        world.send(0, &keys(i, 8_000), 128_000, Micros::from_ms(2_000));
    }
    let frame = world.routers[0].frame(Micros::from_ms(1));
    let sent: usize = frame.prefixes.iter().map(|prefix| prefix.keys.len()).sum();
    assert!(sent > 0 && sent <= MAX_FRAME_KEYS, "{sent}");
    assert!(frame.prefixes.len() < 100, "the limit was never reached");
}

#[test]
fn burst_of_different_prompts_uses_all_workers() {
    let mut world = World::new(1, &workers(4));
    let mut share = BTreeMap::<u32, u32>::new();
    for i in 0..16 {
        let prompt = keys(5_000 + i, 500);
        *share
            .entry(world.send(0, &prompt, 8_010, Micros::from_ms(500)).0)
            .or_default() += 1;
    }
    assert_eq!(share.values().copied().collect::<Vec<_>>(), [4, 4, 4, 4]);
}

#[test]
fn second_router_finds_the_idle_engine() {
    // M6: three long responses through the first router occupy three of four engines; the second one must find the
    // fourth.
    let mut right = 0;
    for round in 0..20u64 {
        let mut world = World::new(2, &workers(4));
        world.run(Micros::from_ms(100 + round));
        let busy: Vec<_> = (0..3)
            .map(|i| world.send(0, &keys(round * 100 + i, 10), 170, Micros::from_ms(60_000)))
            .collect();
        world.run(Micros::from_ms(2_000));
        let next = world.send(1, &keys(round * 100 + 50, 10), 170, Micros::from_ms(10));
        right += u32::from(!busy.contains(&next));
    }
    assert!(right >= 18, "{right} of 20");
}

#[test]
fn two_routers_do_not_overload_the_same_idle_worker() {
    let mut world = World::new(2, &workers(8));
    let mut share = BTreeMap::<u32, u32>::new();
    for i in 0..400u64 {
        let worker = world.send(i as usize % 2, &keys(9_000 + i, 60), 970, Micros::from_ms(1_000));
        *share.entry(worker.0).or_default() += 1;
        world.run(Micros::from_ms(13));
    }
    let most = *share.values().max().unwrap();
    assert!(share.len() == 8 && most <= 60, "the mean is 50: {share:?}");
}

#[test]
fn restarted_worker_does_not_get_all_new_prefixes() {
    // R1: a restarted worker gets at most 2/N of new prefixes.
    let mut world = World::new(1, &workers(8));
    for i in 0..200u64 {
        world.send(0, &keys(i % 20, 100), 1_610, Micros::from_ms(500));
        world.run(Micros::from_ms(40));
    }
    world.routers[0].forget_cache(cairn_index::WorkerId(3));
    let mut to_restarted = 0;
    for i in 0..200u64 {
        let worker = world.send(0, &keys(70_000 + i, 100), 1_610, Micros::from_ms(500));
        to_restarted += u32::from(worker.0 == 3);
        world.run(Micros::from_ms(40));
    }
    assert!(to_restarted <= 50, "{to_restarted} of 200 requests on 8 workers");
}

#[test]
fn failed_request_removes_its_speculative_prefix() {
    let mut world = World::new(1, &workers(4));
    let prompt = keys(1, 500);
    let facts = RequestFacts {
        keys: &prompt,
        ..request(8_010)
    };
    let routing = &mut world.routers[0];
    let nothing = |_| cairn_routing::Reuse::default();
    let first = routing.decide(Micros(0), &facts, &nothing).unwrap();
    let ticket = routing.reserve(Micros(0), &first, &facts).unwrap();
    let second = routing.decide(Micros(0), &facts, &nothing).unwrap();
    assert_eq!(second.plan, first.plan);
    assert_eq!(second.speculative_tokens, 496 * 16);
    routing.finish(
        Micros(1),
        ticket,
        cairn_routing::Ending::Failed(cairn_routing::Failure::Unreachable),
        None,
    );
    let third = routing.decide(Micros(2), &facts, &nothing).unwrap();
    assert_eq!(third.speculative_tokens, 0);
    assert_ne!(third.plan, first.plan, "other workers were chosen longer ago");
}

#[test]
fn hot_prefix_does_not_overload_one_engine() {
    // Like R6: 40 % of requests have one prefix, and the load is high.
    let mut world = World::new(1, &workers(8));
    let hot = keys(1, 250);
    for i in 0..3_000u64 {
        let mut prompt = if i % 5 < 2 { hot.clone() } else { keys(100 + i, 250) };
        prompt.extend(keys(1_000_000 + i, 30));
        world.send(0, &prompt, 4_490, Micros::from_ms(1_000));
        world.run(Micros::from_ms(35));
    }
    let busy: Vec<f64> = world.busy_us.values().map(|us| *us as f64).collect();
    let mean = busy.iter().sum::<f64>() / 8.0;
    assert!(busy.len() == 8 && busy.iter().all(|b| *b <= 1.2 * mean), "{busy:?}");
    let hit = world.hit_tokens as f64 / world.prompt_tokens as f64;
    assert!(hit >= 0.98 * 0.4 * 4_000.0 / 4_490.0, "{hit}");
}
