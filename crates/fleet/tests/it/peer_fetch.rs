//! Engines fetch blocks from each other's CPU tiers as vLLM does, and routers predict what arrives.

use cairn_fleet::engine_model::{CpuStorePolicy, CpuTierConfig, Micros, ModelConfig, Timing};
use cairn_fleet::{Caches, FetchedBlocks, Link, PeerSettings, Request, Settings, World, keys};
use cairn_index::Role;

const TOKENS: u32 = 16_000;
/// A fetch of [`TOKENS`] takes 160 ms.
const PEERS: PeerSettings = PeerSettings {
    token_s: 1e-5,
    after_routing: false,
};

/// The GPU cache holds two prompts, and the tier ten.
fn model() -> ModelConfig {
    ModelConfig {
        timing: Timing::llama_70b_8gpu(),
        gpu_blocks: 2_100,
        max_model_len: 2 * TOKENS,
        cpu: Some(CpuTierConfig {
            blocks: 10_000,
            store: CpuStorePolicy::OnStore,
        }),
        ..ModelConfig::default()
    }
}

fn request(text: u64) -> Request {
    Request {
        keys: keys(text, TOKENS / 16),
        tokens: TOKENS + 1,
        output: 2,
        streamed: true,
        ..Request::default()
    }
}

fn settle(world: &mut World) {
    assert!(world.settles_within(Micros::from_ms(60_000)));
    world.run(Micros::from_ms(1_000));
}

/// Engine 0 has texts 1 to 3 only in its tier, and takes no further requests from the router.
fn world_of(peers: PeerSettings, roles: &[Role]) -> World {
    let mut world = World::new(&Settings {
        caches: Caches {
            peer_fetch: Some(peers),
            ..Caches::default()
        },
        ..Settings::default()
    });
    for role in roles {
        world.add_engine(model(), |facts| {
            (facts.role, facts.decode_serves_whole) = (*role, false)
        });
    }
    for text in 1..=6 {
        world.send_directly(0, request(text));
        settle(&mut world);
    }
    world.change(0, |facts| facts.draining = true);
    world
}

fn pair() -> World {
    world_of(PEERS, &[Role::Both; 2])
}

/// The tokens that the router has predicted, and those that came from engine 0.
fn fetch(world: &mut World, request: Request) -> (u64, u32) {
    let before = world.choices.predicted_tokens;
    let id = world.send(0, request);
    settle(world);
    let fetched = world.calls[id].fetched;
    assert!(fetched.is_none_or(|fetched| fetched.source == 0));
    let predicted = world.choices.predicted_tokens - before;
    (predicted, fetched.map_or(0, |fetched| fetched.tokens))
}

const WHOLE: (u64, u32) = (TOKENS as u64, TOKENS);

#[test]
fn blocks_come_from_the_tier_and_both_engines_keep_them() {
    let mut world = pair();
    assert_eq!(world.engines[0].reuse(&request(1)).gpu, 0);
    for text in 1..=3 {
        assert_eq!(fetch(&mut world, request(text)), WHOLE);
    }
    assert_eq!(world.engines[1].model.counters().computed_tokens, 3);
    assert!(world.engines.iter().all(|engine| engine.reuse(&request(1)).cpu > 0));
    assert_eq!(fetch(&mut world, request(1)), (TOKENS.into(), 0));
}

#[test]
fn prefill_of_a_split_fetches_from_a_decode_engine() {
    let mut world = world_of(PEERS, &[Role::Decode, Role::Prefill, Role::Decode]);
    let id = world.send(0, request(1));
    settle(&mut world);
    let (call, source, tokens) = (&world.calls[id], 0, TOKENS);
    assert_eq!((call.prefill_engine, call.decode_engine), (1, 2));
    assert_eq!(call.fetched, Some(FetchedBlocks { source, tokens }));
    assert_eq!(call.cached.unwrap().cpu, TOKENS);
}

#[test]
fn first_fetch_after_a_restart_gets_nothing() {
    let mut world = pair();
    world.restart(1);
    assert_eq!(fetch(&mut world, request(1)), (0, 0));
    assert_eq!(fetch(&mut world, request(2)), WHOLE);
}

#[test]
fn no_fetch_crosses_a_domain_or_serves_a_list() {
    let mut world = pair();
    let list = Request {
        prompts: 2,
        ..request(1)
    };
    assert_eq!(fetch(&mut world, list), (0, 0));
    for engine in 0..2 {
        world.change(engine, |facts| facts.transfer_domain = engine as u32 + 1);
    }
    assert_eq!(fetch(&mut world, request(2)), (0, 0));
}

#[test]
fn fetches_of_one_source_take_turns() {
    let mut world = world_of(PEERS, &[Role::Both; 3]);
    let ids = [1, 2].map(|text| world.send(0, request(text)));
    settle(&mut world);
    let [one, other] = ids.map(|id| &world.calls[id]);
    assert_ne!(one.prefill_engine, other.prefill_engine);
    let [first, second] = [one, other].map(|call| call.first_token.unwrap().0);
    assert!(first.abs_diff(second).abs_diff(160_000) < 2_000, "{first} {second}");
}

#[test]
fn request_computes_its_prompt_if_the_peer_fails() {
    type Fault = fn(&mut World);
    let faults: [(Fault, u64); 2] = [
        (|world| world.engines[0].is_frozen = true, 8),
        (|world| world.network.cards = [(0, Link::Broken)].into(), 10),
    ];
    for (fault, wait_s) in faults {
        let mut world = pair();
        fault(&mut world);
        let id = world.send(0, request(1));
        settle(&mut world);
        let call = &world.calls[id];
        assert_eq!(call.cached.unwrap().total(), 0);
        assert!((wait_s..wait_s + 3).contains(&(call.first_token.unwrap().since(call.arrived).0 / 1_000_000)));
    }
}

#[test]
fn fetch_after_routing_is_no_part_of_the_choice() {
    let peers = PeerSettings {
        after_routing: true,
        ..PEERS
    };
    let mut world = world_of(peers, &[Role::Both; 2]);
    assert_eq!(fetch(&mut world, request(1)), WHOLE);
    assert_eq!(world.calls.last().unwrap().estimate.new_tokens, TOKENS + 1);
}
