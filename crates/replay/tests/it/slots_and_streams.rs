//! Tests engines with few sequence slots, and requests that aren't streamed.

use cairn_fleet::engine_model::{Micros, Timing};
use cairn_replay::trace::{ReadOptions, Trace, read, synthetic};
use cairn_replay::{Options, Run, Scenario};
use cairn_routing::PolicyConfig;

/// Requests with their time in milliseconds, prompt tokens and output tokens.
fn trace(rows: impl IntoIterator<Item = (u32, u32, u32)>) -> Trace {
    let rows: String = rows
        .into_iter()
        .map(|(at, prompt, output)| format!("{at},{prompt},{output}\n"))
        .collect();
    let table = format!("timestamp_ms,prompt_tokens,completion_tokens\n{rows}");
    read("table", table.as_bytes(), &ReadOptions::default()).unwrap()
}

fn run(trace: &Trace, policy: &str, options: &Options) -> Run {
    cairn_replay::run(trace, &PolicyConfig::by_name(policy).unwrap(), 1, options, &mut |_| {}).unwrap()
}

/// Engines whose steps take 10 ms, whatever they compute.
fn options(engines: u32) -> Options {
    let timing = Some(Timing {
        step_base_s: 0.01,
        ..Timing::instant()
    });
    Options {
        engines,
        timing,
        ..Options::default()
    }
}

#[test]
fn requests_wait_for_a_slot() {
    // Each request takes a second.
    let trace = trace([(0, 100, 100); 6]);
    let last_ms = |max_num_seqs| {
        run(
            &trace,
            "random",
            &Options {
                max_num_seqs,
                ..options(1)
            },
        )
        .e2e_ms
        .p99
    };
    assert_eq!([last_ms(6), last_ms(2), last_ms(1)], [1_010.0, 3_010.0, 6_000.0]);
    let invalid = Options {
        max_num_seqs: 0,
        ..options(1)
    };
    assert_eq!(invalid.validate().unwrap_err().field, "max_num_seqs");
}

#[test]
fn router_holds_requests_back_for_slots_that_it_knows() {
    let trace = trace((0..6).map(|at| (at * 100, 100, 100)));
    let queued = |slots_known| {
        run(
            &trace,
            "kv",
            &Options {
                max_num_seqs: 1,
                slots_known,
                ..options(1)
            },
        )
        .queued
    };
    assert!(queued(true) > queued(false), "{} {}", queued(true), queued(false));
}

/// Whether the router believes that a prefill of 30 ms is over, `after_ms` after its start. The router expects a far longer prefill.
///
/// The other engine decodes a longer context. `least-tokens` counts that as less than the prefill, but more than its decoding.
fn is_prefill_over(streamed: bool, after_ms: u32) -> bool {
    let trace = trace([
        (0, 64_000, 10_000),
        (60_000, 20_000, 10_000),
        (60_000 + after_ms, 100, 1),
    ]);
    let result = run(&trace, "least-tokens", &Options { streamed, ..options(2) });
    let engine = usize::from(result.work_share[1] < result.work_share[0]);
    result.request_share[engine] > 0.5
}

#[test]
fn first_token_is_hidden_and_assumed_by_the_estimate() {
    assert!(!is_prefill_over(true, 15) && is_prefill_over(true, 100));
    assert!(!is_prefill_over(false, 100) && is_prefill_over(false, 20_000));
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn every_request_ends_without_streams() {
    let mut chats = synthetic("chat", 0).unwrap();
    chats.rows.truncate(400);
    let scenarios = Scenario::NAMES.map(|name| (Scenario::by_name(name).unwrap(), 0));
    for (scenario, prefill) in scenarios.into_iter().chain([(Scenario::Steady, 1)]) {
        let options = Options {
            engines: 4,
            routers: 2,
            max_num_seqs: 8,
            streamed: false,
            engine_start: Some(Micros(1_000_000)),
            scenario,
            prefill,
            ..Options::default()
        };
        let trace = scenario.shape(chats.clone());
        let result = run(&trace, "kv", &options);
        let served: u64 = result.windows.iter().map(|window| window.requests).sum();
        assert_eq!(served + result.refused, 400, "{scenario:?}");
        assert_eq!(result, run(&trace, "kv", &options));
    }
}

#[test]
fn requests_that_wait_for_a_slot_make_an_idle_engine_compute_their_prefix() {
    // 24 users, who would all fit at once. A copy of their prefix takes 1.2 s, and a response 3.6 s.
    let row = |user: u32, turn: u32| {
        let ids: Vec<u32> = (0..23).chain([100 + user * 100 + turn]).collect();
        let at = user * 150 + turn * 3_600;
        serde_json::json!({"timestamp": at, "input_length": 12_040, "output_length": 90, "hash_ids": ids}).to_string()
            + "\n"
    };
    let rows: String = (0..6)
        .flat_map(|turn| (0..24).map(move |user| row(user, turn)))
        .collect();
    let trace = read("rows", rows.as_bytes(), &ReadOptions::default()).unwrap();
    for streamed in [true, false] {
        let options = Options {
            max_num_seqs: 8,
            streamed,
            timing: Some(Timing {
                step_base_s: 0.04,
                prefill_token_s: 1e-4,
                ..Timing::instant()
            }),
            ..options(4)
        };
        let [kv, least] = ["kv", "least-requests"].map(|policy| run(&trace, policy, &options).e2e_ms.mean);
        assert!(kv < 1.25 * least, "{kv} {least}");
    }
}
