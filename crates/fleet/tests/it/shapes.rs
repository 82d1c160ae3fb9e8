//! Ranks in lockstep, pipelines and speculation take the times that the formulas say.

use cairn_fleet::engine_model::{Micros, ModelConfig, Timing, TimingFile};
use cairn_fleet::{Request, Settings, World, keys};
use serde_json::json;

/// A step takes 10 ms, and a prompt token 0.1 ms.
const TIMING: Timing = Timing {
    step_base_s: 0.01,
    prefill_token_s: 1e-4,
    ..Timing::PLAIN
};

fn config(timing: Timing) -> ModelConfig {
    ModelConfig {
        timing,
        max_batched_tokens: 1_000,
        ..ModelConfig::default()
    }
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

/// Sends each (millisecond, rank, prompt tokens, output tokens) to one engine, and waits for all.
fn serve(config: ModelConfig, requests: &[(u64, usize, u32, u32)]) -> World {
    let mut world = World::new(&Settings::default());
    world.add_engine(config, |_| ());
    for (text, &(at_ms, rank, tokens, output)) in (0..).zip(requests) {
        world.run(Micros::from_ms(at_ms).since(world.now));
        world.send_directly(rank, request(text, tokens, output));
    }
    assert!(world.settles_within(Micros::from_ms(100_000)));
    assert!(world.calls.iter().all(|call| call.is_served()));
    world
}

fn ends_ms(config: ModelConfig, requests: &[(u64, usize, u32, u32)]) -> Vec<u64> {
    let calls = serve(config, requests).calls;
    calls.iter().map(|call| (call.ended.unwrap().0 + 500) / 1_000).collect()
}

#[test]
fn chunks_pay_whole_waves_and_save_the_overlap() {
    let end_ms = |attention_wave_tokens, prefill_overlap_s| {
        let timing = Timing {
            prefill_pair_s: 1e-6,
            attention_wave_tokens,
            prefill_overlap_s,
            ..TIMING
        };
        ends_ms(config(timing), &[(0, 0, 2_000, 1)])[0]
    };
    let plain = end_ms(0, 0.0);
    assert_eq!(end_ms(1_000, 0.0), plain);
    // The second chunk counts as 1,800 tokens, after a context of 1,000.
    assert_eq!(end_ms(900, 0.0), plain + 800);
    // The tokens of each of the two steps take 100 ms, and save a tenth of that.
    assert_eq!(end_ms(0, 0.1 / 9.0), plain - 20);
}

#[test]
fn step_takes_the_time_of_the_busiest_rank_and_of_all_experts() {
    let group = |expert_token_s| {
        config(Timing {
            ranks: 4,
            expert_token_s,
            ..TIMING
        })
    };
    // Alone, the response has the first token after 20 ms, and a further token every 10 ms.
    let response = (0, 0, 100, 11);
    assert_eq!(ends_ms(group(0.0), &[response]), [120]);
    assert_eq!(ends_ms(group(0.0), &[response, (25, 1, 900, 1)]), [210, 130]);
    let abreast = [response, (25, 1, 900, 1), (26, 3, 500, 1)];
    assert_eq!(ends_ms(group(0.0), &abreast), [210, 130, 130]);
    // All ranks together have 1,510 tokens.
    assert_eq!(ends_ms(group(1e-5), &abreast)[0], 225);
}

#[test]
fn tokenization_delays_a_request_but_not_the_gpu() {
    let engine = config(Timing {
        request_base_s: 0.005,
        request_token_s: 1e-4,
        ..TIMING
    });
    assert_eq!(ends_ms(engine, &[(0, 0, 100, 3)]), [15 + 40]);
    assert_eq!(ends_ms(engine, &[(0, 0, 100, 3), (1, 0, 900, 1)]), [55, 1 + 95 + 100]);
}

#[test]
fn arrival_misses_the_batch_that_was_planned_ahead() {
    for ranks in [1, 2] {
        let ends = |steps_ahead, output| {
            let timing = Timing {
                ranks,
                steps_ahead,
                ..TIMING
            };
            ends_ms(config(timing), &[(0, 0, 100, output), (25, ranks as usize - 1, 900, 1)])
        };
        assert_eq!([ends(0, 11), ends(1, 11)], [[210, 130], [210, 140]]);
        // After the last step of a response, no batch is planned.
        assert_eq!(ends(1, 2), [30, 130]);
    }
}

#[test]
fn request_that_leaves_before_the_scheduler_blocks_nobody() {
    let mut world = World::new(&Settings::default());
    world.add_engine(
        config(Timing {
            request_base_s: 0.05,
            ..TIMING
        }),
        |_| (),
    );
    let timeout = Some(Micros::from_ms(10));
    world.send(
        0,
        Request {
            timeout,
            ..request(0, 100, 1)
        },
    );
    world.send_directly(0, request(1, 100, 1));
    assert!(world.settles_within(Micros::from_ms(100)));
    assert!(world.calls[0].sent.is_some() && !world.calls[0].is_served() && world.calls[1].is_served());
}

#[test]
fn hold_lets_prefills_share_a_step() {
    let mut requests = vec![(0, 0, 16, 50); 10];
    requests.extend([(0, 1, 16, 50), (100, 0, 900, 1), (140, 1, 900, 1)]);
    let plain = config(Timing { ranks: 2, ..TIMING });
    let holding = ModelConfig {
        prefill_hold: true,
        ..plain
    };
    let (apart, held) = (ends_ms(plain, &requests), ends_ms(holding, &requests));
    assert!(apart[11] < apart[12] && held[11] == held[12], "{apart:?} {held:?}");
    assert_eq!(held[0], apart[0] - 90);
    // A lone prefill doesn't wait for ever.
    let lone = &requests[..12];
    let delay = ends_ms(holding, lone)[11] - ends_ms(plain, lone)[11];
    assert!((100..1_000).contains(&delay), "{delay}");
}

#[test]
fn pipeline_has_a_batch_in_each_stage() {
    let pipeline = config(Timing {
        stages: 4,
        step_base_s: 0.02,
        ..TIMING
    });
    // A full batch takes 120 ms, which is 30 ms in each stage. The fifth batch begins when the first has ended.
    assert_eq!(ends_ms(pipeline, &[(0, 0, 1_000, 1); 5]), [120, 150, 180, 210, 240]);
    // The chunks of one prompt follow each other, but each token waits for the previous token.
    assert_eq!(ends_ms(pipeline, &[(0, 0, 3_000, 11)]), [180 + 10 * 20]);
}

#[test]
fn step_with_drafts_gains_several_tokens_in_one_event() {
    let timing = Timing {
        drafts: 3,
        accepted: 2.5,
        decode_sequence_s: 1e-3,
        expert_token_s: 5e-4,
        ..TIMING
    };
    let world = serve(config(timing), &[(0, 0, 100, 101)]);
    let (call, counters) = (&world.calls[0], world.engines[0].model.counters());
    assert_eq!((call.generated, call.output_steps), (101, 41));
    assert_eq!(call.ended, Some(Micros::from_ms(70 + 40 * 16)));
    assert_eq!((counters.generation_tokens, counters.steps), (101, 41));
    let drafts = [
        counters.draft_rounds,
        counters.draft_tokens,
        counters.accepted_draft_tokens,
    ];
    assert_eq!(drafts, [40, 120, 60]);
}

#[test]
fn all_shapes_survive_a_full_cache() {
    for (ranks, stages, drafts) in [(2, 1, 0), (1, 3, 0), (1, 1, 20), (2, 3, 4)] {
        let accepted = 1.0 + 0.9 * f64::from(drafts);
        let small = ModelConfig {
            gpu_blocks: 65,
            max_model_len: 1_024,
            max_batched_tokens: 128,
            prefill_hold: true,
            ..config(Timing {
                ranks,
                stages,
                drafts,
                accepted,
                ..TIMING
            })
        };
        let one = |n: u32| (u64::from(n) * 7, (n % ranks) as usize, 24 + n * 9, 1_000 - n * 31);
        let world = serve(small, &Vec::from_iter((0..24).map(one)));
        assert!(world.calls.iter().all(|call| call.generated == call.request.output));
        assert!(world.engines[0].preemptions() > 0);
        assert!(world.engines.iter().all(|rank| rank.model.gauges().kv_usage == 0.0));
    }
}

#[test]
fn group_is_one_engine_to_routers_and_dies_as_one() {
    let mut world = World::new(&Settings::default());
    let group = config(Timing { ranks: 2, ..TIMING });
    let firsts = [group, config(TIMING), group].map(|config| world.add_engine(config, |_| ()));
    assert_eq!(firsts, [0, 2, 3]);
    let facts = world
        .engines
        .iter()
        .map(|rank| (rank.facts.engine, rank.facts.lockstep));
    assert!(facts.eq([(0, true), (0, true), (2, false), (3, true), (3, true)]));
    let calls = [0, 1, 3].map(|rank| world.send_directly(rank, request(1, 100, 100)));
    world.kill(1);
    assert_eq!(calls.map(|id| world.calls[id].ended.is_some()), [true, true, false]);
    world.remove_engine(1);
    world.remove_engine(2);
    assert_eq!(world.add_engine(group, |_| ()), 0);
}

#[test]
fn timing_file_names_its_shape_and_refuses_an_impossible_one() {
    let read = |field: &str, value| {
        let mut file = json!({
            "step_base_s": 0.02, "prefill_token_s": 1e-4, "prefill_pair_s": 0, "decode_sequence_s": 0, "decode_context_s": 0,
            "expert_token_s": 1e-6, "ranks": 8, "tokens": 5_000, "drafts": 2, "accepted": 2.2,
        });
        file[field] = value;
        TimingFile::try_from(file).map_err(|error| error.to_string())
    };
    let file = read("stages", json!(2)).unwrap();
    assert_eq!(
        (file.capacity_tokens, file.timing.ranks, file.timing.stages),
        (Some(5_000), 8, 2)
    );
    assert_eq!(TimingFile::try_from(json!(file.timing)).unwrap().timing, file.timing);
    for (field, value, error) in [
        ("accepted", json!(3.5), "accepted is 3.5; give 1 to 3, or more drafts"),
        ("ranks", json!(0), "ranks is 0; give 1 to 512"),
        ("stages", json!(0), "stages is 0; give 1 to 64"),
        ("steps_ahead", json!(2), "steps_ahead is 2; give 0 to 1"),
        ("request_base_s", json!(1e300), "request_base_s is 1e300; give 0 to"),
        ("tokens", json!(-1), "tokens is -1"),
        ("tokens", json!(1), "tokens is 1; give the KV tokens of one rank"),
        ("ranks", json!(-1), "ranks is -1; give a count"),
        ("ranks", json!("8"), "ranks is \"8\"; give a count"),
        ("drafts", json!(8.0), "drafts is 8.0; give a count"),
        ("step_base_s", json!(null), "step_base_s is null; give a number"),
        (
            "expert_token_s",
            json!(4e9),
            "expert_token_s is 4000000000; give 0 to 1 seconds",
        ),
        (
            "expert_token_s",
            json!(1e300),
            "expert_token_s is 1e300; give 0 to 1 seconds",
        ),
        ("rank", json!(8), "unknown field `rank`"),
    ] {
        let said = read(field, value).unwrap_err();
        assert!(said.starts_with(error), "{said}");
    }
}
