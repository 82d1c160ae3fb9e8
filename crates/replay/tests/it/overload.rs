//! More users than the caches have room for.

use std::fmt::Write as _;

use cairn_replay::engine_model::{Micros, Timing};
use cairn_replay::trace::{ReadOptions, Trace, read};
use cairn_replay::{Model, Options, Run};
use cairn_routing::PolicyConfig;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::targets::data;

/// Conversations of 20 turns that begin with 3,900 tokens, and pause for 1.5 s on average.
fn agents() -> Trace {
    let (mut random, mut text) = (SmallRng::seed_from_u64(1), String::new());
    for session in 0..600_u32 {
        let (mut tokens, mut at_ms) = (3_900_u32, session * 10);
        for _ in 0..20 {
            tokens += 64 * random.random_range(1..5);
            let ids: Vec<u32> = (0..tokens.div_ceil(64)).map(|block| session * 1_000 + block).collect();
            let row = serde_json::json!({"timestamp": at_ms, "input_length": tokens.next_multiple_of(64), "output_length": 16,
                "hash_ids": ids, "session_id": session.to_string()});
            writeln!(text, "{row}").unwrap();
            at_ms += 320 + (-1_500.0 * random.random_range(1e-9..1.0_f64).ln()) as u32;
        }
    }
    read("agents.jsonl", text.as_bytes(), &ReadOptions::default()).unwrap()
}

fn kv(trace: &Trace, options: &Options) -> Run {
    cairn_replay::run(trace, &PolicyConfig::by_name("kv").unwrap(), 1, options, &mut |_| {}).unwrap()
}

#[test]
fn fleet_keeps_its_throughput_with_three_times_the_users() {
    let trace = agents();
    let options = |users, routers, queue| Options {
        users,
        routers,
        queue,
        engines: 4,
        capacity_tokens: 64_000,
        block_size: 16,
        duration: Micros(400_000_000),
        timing: Some(Timing {
            step_base_s: 0.02,
            prefill_token_s: 2e-4,
            ..Timing::llama_8b_h100()
        }),
        ..Options::default()
    };
    let fitting = kv(&trace, &options(28, 1, false)).throughput_rps;
    assert!(kv(&trace, &options(96, 1, false)).throughput_rps < 0.5 * fitting);
    for routers in [1, 3] {
        let run = kv(&trace, &options(96, routers, true));
        assert!(
            run.throughput_rps > 0.95 * fitting,
            "{routers}: {} {fitting}",
            run.throughput_rps
        );
        assert_eq!(run.refused, 0);
        assert!(run.ttft_curve_ms.last().is_some_and(|longest| *longest < 200_000.0));
    }
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn queue_shortens_waits_of_chats_and_meets_deadlines_needs_data() {
    let trace = data("mooncake_conversation.jsonl.gz");
    let options = Options {
        model: Model::Reference,
        ..Options::default()
    };
    let run = kv(&trace.clone().faster(3.0), &options);
    assert!(
        run.refused == 0 && run.ttft_ms.p50 < 1_200.0 && run.ttft_ms.p90 < 6_000.0,
        "{:?}",
        run.ttft_ms
    );
    let target = Some(Micros(5_000_000));
    let run = kv(
        &trace.faster(4.0),
        &Options {
            deadline: target,
            slo_ttft: target,
            ..options
        },
    );
    assert!(run.goodput.unwrap().request_share > 0.7, "{:?}", run.goodput);
}
