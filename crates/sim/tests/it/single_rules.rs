//! Situations in which one cost term or admission limit decides. `docs/formulas.md` names the rule of each test.

use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_routing::{Claim, Micros};

use crate::world::{Call, Request, Settings, World, keys, seconds};

const BLOCK: u32 = 64;

fn fleet(engines: usize, capacity_blocks: u32) -> World {
    let mut world = World::new(&Settings {
        routers: 2,
        ..Settings::default()
    });
    let config = ModelConfig {
        block_size: BLOCK,
        gpu_blocks: capacity_blocks,
        max_model_len: 65_536,
        ..ModelConfig::default()
    };
    for _ in 0..engines {
        world.add_engine(config, |facts| facts.capacity_tokens = (capacity_blocks * BLOCK).into());
    }
    world
}

/// A stream whose prompt has a `shared` prefix, and `own` tokens after that.
fn request(world: &World, shared: u32, own: u32, output: u32) -> Request {
    let text = 1 + world.calls.len() as u64;
    Request {
        keys: [keys(0, shared / BLOCK), keys(text, own / BLOCK)].concat(),
        tokens: shared + own,
        output,
        max_tokens: Some(output),
        streamed: true,
        ..Request::default()
    }
}

/// Sends a request every `interval_ms`, and waits for all responses.
fn serve(world: &mut World, count: usize, interval_ms: u64, request: impl Fn(&World) -> Request) {
    for _ in 0..count {
        world.send(0, request(world));
        world.run(Micros::from_ms(interval_ms));
    }
    assert!(world.settles_within(seconds(3_600)));
    assert!(world.calls.iter().all(Call::is_served));
}

fn mean(calls: &[Call], value: impl Fn(&Call) -> f64) -> f64 {
    calls.iter().map(value).sum::<f64>() / calls.len() as f64
}

fn ttft_s(call: &Call) -> f64 {
    call.first_token.unwrap().since(call.arrived).as_seconds()
}

/// A reasoning model with a long system prompt. Prefills are short, so only the batch shows that an engine is busy.
#[test]
fn long_responses_leave_the_engine_with_their_prefix() {
    let mut world = fleet(8, 1 << 16);
    serve(&mut world, 600, 250, |world| request(world, 8_192, 256, 1_500));
    let share = |engine| mean(&world.calls[200..], |call| f64::from(call.decode_engine == engine));
    let largest = (0..8).map(share).fold(0.0, f64::max);
    assert!(largest < 0.25, "{largest}");
}

/// Responses have been short so far. Then 28 users with one system prompt ask for long responses, and 32 slots can
/// serve all at once.
#[test]
fn higher_limits_spread_requests_before_a_long_response_has_ended() {
    let mut world = World::new(&Settings::default());
    let config = ModelConfig {
        block_size: BLOCK,
        max_num_seqs: 8,
        timing: Timing {
            step_base_s: 0.04,
            prefill_token_s: 1e-4,
            ..Timing::default()
        },
        ..ModelConfig::default()
    };
    for _ in 0..4 {
        world.add_engine(config, |facts| facts.max_num_seqs = 8);
    }
    serve(&mut world, 8, 170, |world| request(world, 0, 448, 8));
    serve(&mut world, 28, 150, |world| request(world, 12_032, 64, 90));
    let waited_s = mean(&world.calls[8..], ttft_s);
    assert!(waited_s < 1.5, "{waited_s}");
}

/// Each conversation is cached on one engine, and the responses take much longer than computing that cache again.
#[test]
fn conversations_leave_an_engine_that_becomes_slow() {
    let mut world = fleet(4, 1 << 16);
    let turn = |world: &World| Request {
        keys: keys(world.calls.len() as u64 % 24, 32_768 / BLOCK),
        ..request(world, 32_768, 32, 400)
    };
    serve(&mut world, 96, 1_000, turn);
    world.engines[0].model.set_slowdown(3.0);
    serve(&mut world, 144, 1_000, turn);
    let share = mean(&world.calls[192..], |call| f64::from(call.decode_engine == 0));
    assert!(share < 0.08, "{share}");
}

/// In a busy pool, waiting for the engine with the prefix costs less than a second copy. Only the copy is in time.
#[test]
fn request_leaves_its_prefix_to_meet_its_ttft_slo() {
    let mut world = fleet(2, 1 << 16);
    serve(&mut world, 1, 0, |world| request(world, 16_384, 64, 2));
    serve(&mut world, 150, 200, |world| request(world, 0, 8_192, 2));
    world.send(0, request(&world, 16_384, 20_480, 2));
    world.run(Micros::from_ms(20));
    let claim = Claim {
        ttft_slo: Some(Micros::from_ms(1_200)),
        ..Claim::default()
    };
    serve(&mut world, 1, 0, |world| Request {
        claim,
        ..request(world, 16_384, 64, 2)
    });
    assert!(ttft_s(&world.calls[152]) < 1.2);
}

/// One router keeps the KV memory of all engines full, and a long prompt arrives at the other router.
#[test]
fn long_prompt_gets_memory_that_another_router_refills() {
    for tokens in [1_024, 4_096, 16_384] {
        let mut world = fleet(2, 2_048);
        let refill_until = |world: &mut World, end| {
            while world.now < seconds(end) {
                if world.open.len() < 400_000 / (tokens as usize + 600) {
                    let output = 200 + 37 * (world.calls.len() as u32 % 23);
                    world.send(1, request(world, 0, tokens, output));
                }
                world.run(Micros::from_ms(20));
            }
        };
        refill_until(&mut world, 40);
        let long = world.calls.len();
        world.send(0, request(&world, 0, 60_000, 10));
        refill_until(&mut world, 70);
        assert!(world.calls[long].first_token.is_some(), "{tokens}");
    }
}

/// Two engines have one adapter slot each, and one slot is free much sooner. Nothing tells a router which.
#[test]
fn requests_for_an_adapter_take_the_first_free_slot() {
    let mut world = World::new(&Settings::default());
    for _ in 0..2 {
        let config = ModelConfig {
            block_size: BLOCK,
            max_loras: 1,
            ..ModelConfig::default()
        };
        world.add_engine(config, |facts| {
            facts.adapters = ["a", "b", "c"].map(str::to_owned).into()
        });
    }
    for (adapter, output, count) in [("a", 500, 1), ("b", 10_000, 1), ("c", 20, 60)] {
        for _ in 0..count {
            world.send(
                0,
                Request {
                    adapter: adapter.to_owned(),
                    max_tokens: None,
                    ..request(&world, 0, 64, output)
                },
            );
        }
        world.run(seconds(1));
    }
    world.run(seconds(20));
    assert!(world.open.len() <= 12, "{}", world.open.len());
}

/// A first token at once would be followed by a step that waits for the long prefill of another rank.
#[test]
fn response_begins_after_the_prefills_of_other_ranks() {
    let mut world = World::new(&Settings::default());
    let mut config = ModelConfig {
        block_size: BLOCK,
        gpu_blocks: 1 << 12,
        max_model_len: 65_536,
        ..ModelConfig::default()
    };
    config.timing = Timing {
        ranks: 4,
        ..Timing::llama_70b_8gpu()
    };
    world.add_engine(config, |_| {});
    serve(&mut world, 40, 1_000, |world| {
        request(world, 0, 1_000 << (world.calls.len() % 4), 40)
    });
    let claim = Claim {
        ttft_slo: Some(seconds(30)),
        tpot_slo: Some(Micros::from_ms(40)),
        ..Claim::default()
    };
    world.send(
        0,
        Request {
            claim,
            ..request(&world, 0, 24_000, 1)
        },
    );
    world.run(Micros::from_ms(200));
    serve(&mut world, 1, 0, |world| Request {
        claim,
        ..request(world, 0, 64, 10)
    });
    let chat = &world.calls[41];
    let tpot_ms = chat.ended.unwrap().since(chat.first_token.unwrap()).ms() / 9.0;
    assert!(tpot_ms <= 40.0, "{tpot_ms}: {}", chat.history());
}
