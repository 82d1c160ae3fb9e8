//! Loads on which decoding or KV memory limits the engines, with the costs of measured GPUs.

use cairn_fleet::engine_model::{Micros, Profile};
use cairn_replay::trace::{ReadOptions, Trace, read};
use cairn_replay::{Options, Run};
use cairn_routing::PolicyConfig;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

const BLOCK: u32 = 128;

fn trace(mut rows: Vec<Value>) -> Trace {
    rows.sort_by_key(|row| row["timestamp"].as_u64());
    let text: String = rows.iter().map(|row| format!("{row}\n")).collect();
    let options = ReadOptions {
        block: Some(BLOCK),
        ..ReadOptions::default()
    };
    read("load", text.as_bytes(), &options).unwrap()
}

fn engines(profile: &str, engines: u32) -> Options {
    let profile = Profile::all().iter().find(|known| known.name == profile).unwrap();
    Options {
        engines,
        timing: Some(profile.bare().timing),
        capacity_tokens: profile.capacity_tokens.unwrap(),
        ..Options::default()
    }
}

fn run(trace: &Trace, policy: &str, options: &Options) -> Run {
    cairn_replay::run(trace, &PolicyConfig::by_name(policy).unwrap(), 1, options, &mut |_| {}).unwrap()
}

/// The shape of llm-d's benchmark. Copies of the prefixes would fill the memory.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn burst_with_many_prefixes_and_long_answers_makes_no_copies() {
    let (mut random, mut rows) = (SmallRng::seed_from_u64(1), Vec::new());
    for (start_ms, count, span_ms) in [(0, 750, 50_000), (200_000, 1_500, 38_000)] {
        for number in 0..count {
            let (prefix, question) = (number % 150, number / 150 % 5);
            let own = (0..10).map(|at| 100 + question * 10 + at);
            let ids: Vec<u32> = (0..46).chain(own).map(|at| prefix * 1_000 + at).collect();
            let at = start_ms + random.random_range(0..span_ms);
            rows.push(json!({"timestamp": at, "input_length": 7_200, "output_length": 1_000, "hash_ids": ids}));
        }
    }
    let options = Options {
        capacity_tokens: 307_328,
        window: Micros(200_000_000),
        ..engines("qwen3-32b-bf16-2xh100", 8)
    };
    let trace = trace(rows);
    let [kv, sticky] = ["kv", "sticky"].map(|policy| run(&trace, policy, &options).windows[1].ttft_p90_ms);
    assert!(kv < sticky + 1_000.0, "{kv} {sticky}");
}

/// Coding agents. Returns the trace, and the mean size of a conversation.
fn agents(seed: u64) -> (Trace, u64) {
    let (mut random, mut rows, mut next, mut sum) = (SmallRng::seed_from_u64(seed), Vec::new(), 1_000u32, 0);
    for session in 0..400u32 {
        let mut ids: Vec<u32> = (0..80).map(|at| session % 3 * 100 + at).collect();
        let (mut at, mut tokens) = (session, 80 * BLOCK + random.random_range(2_000..10_000));
        for _ in 0..random.random_range(5..50) {
            let new = tokens / BLOCK - ids.len() as u32;
            ids.extend(next..next + new);
            let output = random.random_range(40..240);
            rows.push(json!({"timestamp": at, "input_length": tokens, "output_length": output, "hash_ids": ids, "session_id": session}));
            (next, sum) = (next + new, sum + u64::from(tokens));
            at += 20 * output + random.random_range(500..6_000);
            tokens += output + random.random_range(200..2_600);
        }
    }
    let mean = sum / rows.len() as u64;
    (trace(rows), mean)
}

/// The throughput may be 6 % below that of `lmetric` or `sticky`.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn agents_that_nearly_fill_the_caches_are_served_as_by_simple_policies() {
    for (seed, profile, streamed) in [(1, "llama-8b-bf16-1xh100", true), (2, "qwen3-32b-bf16-2xh100", false)] {
        let ((trace, size), fleet) = (agents(seed), engines(profile, 4));
        let options = Options {
            users: (4 * fleet.capacity_tokens / size * 8 / 10) as u32,
            duration: Micros(400_000_000),
            routers: 2,
            queue: false,
            streamed,
            ..fleet
        };
        let [kv, others @ ..] = ["kv", "lmetric", "sticky"].map(|policy| run(&trace, policy, &options).throughput_rps);
        assert!(
            others.iter().all(|other| kv >= 0.94 * other),
            "{profile}: {kv} {others:?}"
        );
    }
}

/// Unrelated prompts of 500 to 40,000 tokens, and responses of 30 to 900.
fn mixed_lengths() -> Trace {
    let mut draw = SmallRng::seed_from_u64(3);
    let row = |_| {
        let (input, output) = (500.0 * 80f64.powf(draw.random()), 30.0 * 30f64.powf(draw.random()));
        json!({"timestamp": draw.random_range(0..600_000), "input_length": input as u32, "output_length": output as u32})
    };
    trace((0..2_000).map(row).collect())
}

/// With prompts of very unequal lengths, SLOs may lengthen the median end-to-end latency by a fifth.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn targets_halve_the_misses_and_hardly_lengthen_responses() {
    let (trace, first, later) = (mixed_lengths(), Some(Micros(10_000_000)), Some(Micros(25_000)));
    for (routers, streamed, prefill) in [(1, true, 0), (3, true, 0), (1, false, 0), (1, true, 2)] {
        let without = Options {
            routers,
            streamed,
            prefill,
            slo_ttft: first,
            slo_tpot: later,
            ..engines("qwen3-32b-bf16-2xh100", 7)
        };
        let before = run(&trace, "kv", &without);
        let after = run(
            &trace,
            "kv",
            &Options {
                target: first,
                target_tpot: later,
                ..without
            },
        );
        let [old, new] = [before, after].map(|run| (1.0 - run.goodput.unwrap().request_share, run.e2e_ms.p50));
        assert!(
            old.0 > 0.03 && new.0 < old.0 / 2.0 && new.1 < 1.2 * old.1,
            "{routers} {streamed} {prefill}: {old:?} {new:?}"
        );
    }
}

#[test]
fn equal_cold_prompts_are_computed_twice_at_most() {
    let row = |at| json!({"timestamp": 20 * at, "input_length": 16_000, "output_length": 100, "hash_ids": Vec::from_iter(0..125)});
    let trace = trace((0..64).map(row).collect());
    for profile in ["llama-70b-fp8-4xh100", "qwen3-32b-bf16-2xh100", "gpt-oss-120b-2xh100"] {
        let shares = run(
            &trace,
            "kv",
            &Options {
                block_size: 16,
                ..engines(profile, 8)
            },
        )
        .request_share;
        assert!(
            shares.iter().filter(|share| **share > 0.0).count() <= 2,
            "{profile}: {shares:?}"
        );
    }
}
