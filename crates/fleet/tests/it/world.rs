//! Each engine and each request of a world has its own properties, and a seed determines a run.

use cairn_fleet::engine_model::{CpuStorePolicy, CpuTierConfig, Micros, ModelConfig, Timing};
use cairn_fleet::{Caches, Call, Outcome, Request, Settings, SplitRule, World, keys};
use cairn_index::{Role, WorkerId};
use cairn_routing::{Claim, Refusal};

const MINUTE: Micros = Micros::from_ms(60_000);

fn model() -> ModelConfig {
    ModelConfig {
        timing: Timing::llama_70b_8gpu(),
        ..ModelConfig::default()
    }
}

fn world_of(settings: &Settings, models: &[ModelConfig]) -> World {
    let mut world = World::new(settings);
    for model in models {
        world.add_engine(*model, |facts| facts.max_num_seqs = model.max_num_seqs);
    }
    world
}

fn request(text: u64, tokens: u32, output: u32) -> Request {
    Request {
        keys: keys(text, tokens / 16),
        tokens,
        output,
        streamed: true,
        ..Request::default()
    }
}

/// Sends a request to an engine, and waits for the end.
fn serve(world: &mut World, engine: usize, request: Request) -> &Call {
    let id = world.send_directly(engine, request);
    assert!(world.settles_within(MINUTE));
    &world.calls[id]
}

fn duration(call: &Call) -> Micros {
    call.ended.unwrap().since(call.arrived)
}

/// The histories of calls through three routers, with errors and a killed engine.
fn histories(seed: u64, recycles: bool) -> Vec<String> {
    let settings = Settings {
        seed,
        routers: 3,
        ..Settings::default()
    };
    let (mut world, mut histories) = (world_of(&settings, &[model(); 4]), Vec::new());
    world.engines[1].errors = Some((500, 0.3));
    for step in 0..1_000 {
        if step < 200 {
            world.send(step % 3, request(step as u64 % 40, 2_000, 30));
        }
        if step == 100 {
            world.kill(2);
        }
        world.run(Micros::from_ms(50));
        let mut ended = std::mem::take(&mut world.ended);
        ended.sort_by_key(|id| world.calls[*id].arrived);
        for id in ended {
            histories.push(world.calls[id].history());
            if recycles {
                world.recycle(id);
            }
        }
    }
    assert_eq!((histories.len(), world.calls.len() < 100), (200, recycles));
    histories
}

#[test]
fn seed_determines_the_run() {
    assert_eq!(histories(1, false), histories(1, false));
    assert_ne!(histories(1, false), histories(2, false));
    assert_eq!(histories(1, true), histories(1, true));
}

#[test]
fn each_engine_has_its_own_costs() {
    let fast = ModelConfig {
        timing: model().timing.faster(4.0),
        ..model()
    };
    let mut world = world_of(&Settings::default(), &[model(), fast]);
    let [slow, fast] = [0, 1].map(|engine| duration(serve(&mut world, engine, request(1, 4_000, 50))).ms());
    assert!((slow / fast - 4.0).abs() < 0.01, "{slow} and {fast} ms");
}

#[test]
fn each_engine_has_its_own_cache_and_tier() {
    let small = ModelConfig {
        gpu_blocks: 301,
        max_model_len: 4_800,
        ..model()
    };
    let cpu = Some(CpuTierConfig {
        blocks: 10_000,
        store: CpuStorePolicy::OnStore,
    });
    let mut world = world_of(&Settings::default(), &[model(), small, ModelConfig { cpu, ..small }]);
    let found = [0, 1, 2].map(|engine| {
        for text in 1..=3 {
            serve(&mut world, engine, request(text, 4_001, 1));
        }
        world.run(Caches::default().index_lag);
        let known = world.engines[engine].reuse(&request(1, 4_001, 1));
        let cached = serve(&mut world, engine, request(1, 4_001, 1)).cached.unwrap();
        assert_eq!((known.gpu, known.cpu), (cached.gpu, cached.cpu));
        (cached.gpu, cached.cpu)
    });
    assert_eq!(found, [(4_000, 0), (0, 0), (0, 4_000)]);
}

#[test]
fn routers_learn_of_cached_blocks_only_after_the_lag() {
    let caches = Caches {
        index_lag: Micros::from_ms(5_000),
        ..Caches::default()
    };
    let settings = Settings {
        caches,
        ..Settings::default()
    };
    let mut world = world_of(&settings, &[model()]);
    serve(&mut world, 0, request(1, 1_601, 1));
    for new_tokens in [1_601, 1] {
        let id = world.send(0, request(1, 1_601, 1));
        assert_eq!(world.calls[id].estimate.new_tokens, new_tokens);
        world.run(caches.index_lag);
    }
}

#[test]
fn roles_split_a_request_and_no_block_stays_held() {
    let mut world = World::new(&Settings {
        split: SplitRule::Above(1_000),
        ..Settings::default()
    });
    for role in [Role::Prefill, Role::Decode] {
        world.add_engine(model(), |facts| facts.role = role);
    }
    let [long, short, left] = [(1, 4_000), (2, 500), (3, 4_000)].map(|(text, tokens)| {
        let request = Request {
            timeout: (text == 3).then_some(Micros::from_ms(100)),
            ..request(text, tokens, 20)
        };
        world.send(0, request)
    });
    assert!(world.settles_within(MINUTE));
    let engines = |id: usize| (world.calls[id].prefill_engine, world.calls[id].decode_engine);
    assert_eq!([engines(long), engines(short)], [(0, 1), (1, 1)]);
    assert_eq!(world.calls[long].outcome(), Some(&Outcome::Served { cached_tokens: 0 }));
    assert_eq!(world.calls[left].outcome(), Some(&Outcome::Left));
    assert_eq!(world.engines[1].model.counters().generation_tokens, 40);
    assert_eq!(world.engines[0].model.gauges().held, 0);
}

#[test]
fn each_request_has_its_own_class_and_limits() {
    let one_slot = ModelConfig {
        max_num_seqs: 1,
        ..model()
    };
    let mut world = world_of(&Settings::default(), &[one_slot]);
    let send = |world: &mut World, class, deadline| {
        let claim = Claim {
            class,
            deadline,
            ..Claim::default()
        };
        let request = request(world.calls.len() as u64, 4_000, 100);
        world.send(0, Request { claim, ..request })
    };
    for _ in 0..4 {
        send(&mut world, 0, None);
    }
    let (low, high) = (send(&mut world, -1, None), send(&mut world, 1, None));
    let hurried = send(&mut world, -1, Some(Micros::from_ms(1_000)));
    assert!(world.settles_within(MINUTE));
    let sent = |id: usize| world.calls[id].sent.unwrap().0;
    assert!(sent(high) < sent(3) && sent(3) < sent(low));
    let outcome = world.calls[hurried].outcome();
    assert!(
        matches!(outcome, Some(Outcome::Refused(Refusal::Deadline(_)))),
        "{outcome:?}"
    );
}

#[test]
fn token_target_of_one_request_delays_the_prefill_of_another() {
    let long_prompt_waits = |tpot_slo| {
        let mut world = world_of(&Settings::default(), &[model()]);
        let claim = Claim {
            tpot_slo,
            class: 1,
            ..Claim::default()
        };
        for text in 0..20 {
            let request = request(text, 200, 100);
            world.send(0, Request { claim, ..request });
            world.run(Micros::from_ms(500));
        }
        let id = world.send(0, request(100, 30_000, 1));
        world.calls[id].was_queued
    };
    assert_eq!([None, Some(Micros::from_ms(25))].map(long_prompt_waits), [false, true]);
}

#[test]
fn adapters_wait_for_slots_and_agents_report_them() {
    let mut world = World::new(&Settings {
        queue: None,
        ..Settings::default()
    });
    let one_adapter = ModelConfig {
        max_loras: 1,
        ..model()
    };
    world.add_engine(one_adapter, |facts| {
        facts.adapters = vec!["a".to_owned(), "b".to_owned()]
    });
    let of = |text, adapter: &str| Request {
        adapter: adapter.to_owned(),
        ..request(text, 200, 100)
    };
    let first = world.send_directly(0, of(1, "a"));
    let (second, base) = (world.send(0, of(2, "b")), world.send(0, of(3, "")));
    world.run(Micros::from_ms(300));
    let condition = world.routers[0].status(world.now).condition(WorkerId(0));
    assert_eq!(condition.waiting_adapters, 1);
    assert!(world.settles_within(MINUTE));
    let calls = &world.calls;
    assert!(calls[base].first_byte < calls[first].ended && calls[first].ended < calls[second].first_byte);
}

#[test]
fn requests_stay_in_their_pools() {
    let mut world = World::new(&Settings::default());
    for pool in ["a", "b"] {
        world.add_engine(model(), |facts| facts.pool = pool.to_owned());
    }
    let engines = ["b", "a", "b", "c"].map(|pool| {
        let request = request(1, 200, 10);
        let id = world.send(0, Request { pool, ..request });
        world.calls[id].sent.map(|(_, engine)| engine)
    });
    assert_eq!(engines, [Some(1), Some(0), Some(1), None]);
}

#[test]
fn hang_delays_a_response_by_its_length() {
    let mut world = world_of(&Settings::default(), &[model()]);
    let usual = duration(serve(&mut world, 0, request(1, 200, 100)));
    let id = world.send_directly(0, request(2, 200, 100));
    for hangs in [false, true] {
        world.engines[0].hangs = hangs;
        world.run(Micros::from_ms(500));
    }
    world.engines[0].hangs = false;
    assert!(world.settles_within(MINUTE));
    let delay_ms = duration(&world.calls[id]).since(usual).ms();
    assert!((470.0..=510.0).contains(&delay_ms), "{delay_ms}");
}

#[test]
fn abort_of_all_engines_ends_the_queue_only_for_a_trainer() {
    for is_training in [false, true] {
        let two_slots = ModelConfig {
            max_num_seqs: 2,
            ..model()
        };
        let settings = Settings {
            is_training,
            ..Settings::default()
        };
        let mut world = world_of(&settings, &[two_slots; 2]);
        for text in 0..20 {
            world.send(0, request(text, 200, 200));
        }
        world.run(Micros::from_ms(1_000));
        let waiting = world.waiting(0).count();
        (0..2).for_each(|engine| world.abort(engine));
        assert!(waiting > 0 && world.settles_within(MINUTE));
        let served = world.calls.iter().filter(|call| call.is_served()).count();
        assert_eq!(served, if is_training { 0 } else { waiting });
    }
}

#[test]
fn loads_from_shared_tiers_share_a_link_while_steps_go_on() {
    let store = Caches {
        shared_blocks: Some(10_000),
        ..Caches::default()
    };
    let host = Caches {
        host_blocks: Some(10_000),
        engines_per_host: 2,
        ..Caches::default()
    };
    let timing = Timing {
        host_load_token_s: 2.5e-4,
        shared_load_token_s: 2.5e-4,
        ..model().timing
    };
    for caches in [store, host] {
        let settings = Settings {
            caches,
            ..Settings::default()
        };
        let mut world = world_of(&settings, &[ModelConfig { timing, ..model() }; 2]);
        for text in [1, 2] {
            serve(&mut world, 0, request(text, 4_001, 1));
        }
        // No router asks for these loads, and each takes a second.
        let calls = [(1, 4_001), (2, 4_001), (3, 100)];
        let calls = calls.map(|(text, tokens)| world.send_directly(1, request(text, tokens, 1)));
        assert!(world.settles_within(MINUTE));
        assert_eq!(
            calls.map(|id| (duration(&world.calls[id]).ms() / 1e3).round() as u32),
            [1, 2, 0]
        );
    }
}
