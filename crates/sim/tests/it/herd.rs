//! Thundering herds: bursts of requests with one prefix, and several routers that choose at the same time.

use std::collections::BTreeMap;

use cairn_blocks::BlockKey;
use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_index::WorkerId;
use cairn_routing::{DEFAULT_SPEEDS, Micros};

use crate::world::{Outcome, Request, Settings, World, keys, seconds};

/// Engines at the speeds that a new router assumes. The routers have no queue, so each choice is made within the burst.
fn fleet(routers: usize, engines: usize) -> World {
    let prefill_token_s = f64::from(DEFAULT_SPEEDS.prefill_ns_per_token) / 1e9;
    let timing = Timing {
        step_base_s: f64::from(DEFAULT_SPEEDS.step_us) / 1e6,
        prefill_token_s,
        prefill_pair_s: prefill_token_s / f64::from(DEFAULT_SPEEDS.attention_tokens),
        ..Timing::llama_70b_8gpu()
    };
    let mut world = World::new(&Settings {
        seed: 100,
        routers,
        queue: None,
        has_agents: false,
        ..Settings::default()
    });
    for _ in 0..engines {
        world.add_engine(
            ModelConfig {
                timing,
                ..ModelConfig::default()
            },
            |_| {},
        );
    }
    world
}

/// Sends a request whose response takes `decode` on an idle engine.
fn send(world: &mut World, router: usize, keys: &[BlockKey], tokens: u32, decode: Micros) -> WorkerId {
    let output = 1 + decode.0 as u32 / DEFAULT_SPEEDS.step_us;
    let request = Request {
        keys: keys.to_vec(),
        tokens,
        output,
        max_tokens: Some(output),
        streamed: true,
        ..Request::default()
    };
    let id = world.send(router, request);
    WorkerId(world.calls[id].sent.unwrap().1 as u32)
}

/// Prefills that computed at least half of their prompt, by worker.
fn cold(world: &World) -> BTreeMap<u32, u32> {
    let mut cold = BTreeMap::new();
    for call in &world.calls {
        let Some(Outcome::Served { cached_tokens }) = call.outcome() else {
            panic!("{call} wasn't served")
        };
        if 2 * cached_tokens <= call.request.tokens {
            *cold.entry(call.sent.unwrap().1 as u32).or_default() += 1;
        }
    }
    cold
}

/// A prompt of 8,000 shared tokens and a different ending.
fn burst_prompt(prefix: u64, own: u64) -> Vec<BlockKey> {
    let mut all = keys(prefix, 500);
    all.extend(keys(own.wrapping_mul(31) + 1_000_000, 4));
    all
}

/// Sends a burst of 16 requests through the routers in turn, `gap` apart. Returns how many prefills computed the
/// prefix, by worker.
fn cold_prefills(routers: usize, gap: Micros, prefix: u64) -> BTreeMap<u32, u32> {
    let mut world = fleet(routers, 4);
    world.run(Micros::from_ms(500 + prefix % 50));
    for i in 0..16u64 {
        send(
            &mut world,
            i as usize % routers,
            &burst_prompt(prefix, prefix * 100 + i),
            8_064,
            Micros::from_ms(2_000),
        );
        world.run(gap);
    }
    assert!(world.settles_within(seconds(60)));
    cold(&world)
}

#[test]
fn burst_computes_a_cold_prefix_at_most_twice() {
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
        let mut world = fleet(1, 8);
        for engine in 0..8 {
            // Far less than all requests would take if they didn't share their blocks.
            world.change(engine, |facts| facts.capacity_tokens = 131_072);
        }
        world.run(Micros::from_ms(500));
        for _ in 0..64 {
            send(&mut world, 0, &keys(1, 1_000), 16_010, Micros::from_ms(2_000));
            world.run(Micros::from_ms(gap));
        }
        assert!(world.settles_within(seconds(60)));
        // Requests that arrive after the first prefill join large batches, which pays for one more copy.
        assert!(
            cold(&world).values().sum::<u32>() <= if gap < 50 { 2 } else { 3 },
            "{gap} ms apart: {:?}",
            cold(&world)
        );
    }
}

#[test]
fn burst_of_different_prompts_uses_all_workers() {
    let mut world = fleet(1, 4);
    let mut share = BTreeMap::<u32, u32>::new();
    for i in 0..16 {
        let prompt = keys(5_000 + i, 500);
        *share
            .entry(send(&mut world, 0, &prompt, 8_010, Micros::from_ms(500)).0)
            .or_default() += 1;
    }
    assert_eq!(share.values().copied().collect::<Vec<_>>(), [4, 4, 4, 4]);
}

#[test]
fn second_router_finds_the_idle_engine() {
    // Three long responses through the first router occupy three of four engines; the second one must find the
    // fourth.
    let mut right = 0;
    for round in 0..20u64 {
        let mut world = fleet(2, 4);
        world.run(Micros::from_ms(100 + round));
        let busy: Vec<_> = (0..3)
            .map(|i| send(&mut world, 0, &keys(round * 100 + i, 10), 170, Micros::from_ms(60_000)))
            .collect();
        world.run(Micros::from_ms(2_000));
        let next = send(&mut world, 1, &keys(round * 100 + 50, 10), 170, Micros::from_ms(10));
        right += u32::from(!busy.contains(&next));
    }
    assert!(right >= 18, "{right} of 20");
}

#[test]
fn two_routers_do_not_overload_the_same_idle_worker() {
    let mut world = fleet(2, 8);
    let mut share = BTreeMap::<u32, u32>::new();
    for i in 0..400u64 {
        let worker = send(
            &mut world,
            i as usize % 2,
            &keys(9_000 + i, 60),
            970,
            Micros::from_ms(1_000),
        );
        *share.entry(worker.0).or_default() += 1;
        world.run(Micros::from_ms(13));
    }
    let most = *share.values().max().unwrap();
    assert!(share.len() == 8 && most <= 60, "the mean is 50: {share:?}");
}

#[test]
fn restarted_worker_does_not_get_all_new_prefixes() {
    // A restarted worker gets at most 2/N of new prefixes.
    let mut world = fleet(1, 8);
    for i in 0..200u64 {
        send(&mut world, 0, &keys(i % 20, 100), 1_610, Micros::from_ms(500));
        world.run(Micros::from_ms(40));
    }
    world.reset(3, *world.engines[3].model.config());
    let mut to_restarted = 0;
    for i in 0..200u64 {
        let worker = send(&mut world, 0, &keys(70_000 + i, 100), 1_610, Micros::from_ms(500));
        to_restarted += u32::from(worker.0 == 3);
        world.run(Micros::from_ms(40));
    }
    assert!(to_restarted <= 50, "{to_restarted} of 200 requests on 8 workers");
}

#[test]
fn hot_prefix_does_not_overload_one_engine() {
    // 40 % of requests have one prefix, and the load is high.
    let mut world = fleet(1, 8);
    let hot = keys(1, 250);
    for i in 0..3_000u64 {
        let mut prompt = if i % 5 < 2 { hot.clone() } else { keys(100 + i, 250) };
        prompt.extend(keys(1_000_000 + i, 30));
        send(&mut world, 0, &prompt, 4_490, Micros::from_ms(1_000));
        world.run(Micros::from_ms(35));
    }
    let counters = || world.engines.iter().map(|engine| engine.model.counters());
    // Responses keep every engine running, so only the prefills tell them apart.
    let busy: Vec<f64> = counters().map(|counters| counters.computed_tokens as f64).collect();
    let mean = busy.iter().sum::<f64>() / 8.0;
    assert!(busy.iter().all(|b| *b > 0.0 && *b <= 1.2 * mean), "{busy:?}");
    let hit =
        counters().map(|c| c.prefix_hits).sum::<u64>() as f64 / counters().map(|c| c.prompt_tokens).sum::<u64>() as f64;
    assert!(hit >= 0.98 * 0.4 * 4_000.0 / 4_490.0, "{hit}");
}
