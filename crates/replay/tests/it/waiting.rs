//! Requests that wait in a router cost few instructions.

use cairn_fleet::engine_model::{Micros, Profile};
use cairn_replay::Options;
use cairn_replay::trace::{ReadOptions, Trace, read};
use cairn_routing::PolicyConfig;
use cairn_testkit::instructions;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

/// `count` requests at even intervals within `seconds`. Prompts have 500 to 40,000 tokens, and responses 30 to 900.
fn requests(count: usize, seconds: usize) -> Trace {
    let mut random = SmallRng::seed_from_u64(3);
    let row = |at: usize| {
        let [input, output] =
            [(500.0, 80.0), (30.0, 30.0)].map(|(least, range)| least * f64::powf(range, random.random()));
        let ms = at * seconds * 1_000 / count;
        format!("{{\"timestamp\":{ms},\"input_length\":{input:.0},\"output_length\":{output:.0}}}\n")
    };
    let lines: String = (0..count).map(row).collect();
    read("requests", lines.as_bytes(), &ReadOptions::default()).unwrap()
}

fn engines(engines: u32) -> Options {
    Options {
        engines,
        block_size: 512,
        capacity_tokens: 300_000,
        timing: Some("qwen3-32b-bf16-2xh100".parse::<Profile>().unwrap().bare().timing),
        ..Options::default()
    }
}

fn replay(trace: &Trace, options: &Options) {
    let run = cairn_replay::run(trace, &PolicyConfig::default(), 1, options, &mut |_| {}).unwrap();
    assert!(run.simulated >= 1.0 && run.refused == 0);
}

#[test]
#[ignore = "needs valgrind"]
fn waits_for_slack_cost_little_in_a_large_pool_needs_valgrind() {
    instructions::counting(|counter| {
        let trace = requests(1_500, 10);
        let [plain, aimed] = [None, Some(Micros::from_ms(20))].map(|target_tpot| {
            let options = Options {
                target: Some(Micros::from_ms(10_000)),
                target_tpot,
                ..engines(200)
            };
            counter.count(|| replay(&trace, &options)).1
        });
        assert!(
            aimed < 4 * plain,
            "{aimed} instructions with the target, {plain} without"
        );
    });
}
