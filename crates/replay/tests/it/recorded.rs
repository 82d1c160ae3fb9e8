//! Recorded fleets and requests in a replay.

use cairn_fleet::engine_model::Timing;
use cairn_index::Role;
use cairn_replay::trace::{ReadOptions, Trace, read};
use cairn_replay::{EngineKind, EngineRole, Kinds, Options, Response, run};
use cairn_routing::PolicyConfig;
use serde_json::{Value, json};

fn kind(engines: u32, role: EngineRole, ranks: u32) -> EngineKind {
    EngineKind {
        engines,
        role,
        ranks,
        timing: Some(Timing {
            step_base_s: 0.01,
            host_load_base_s: 0.001,
            ..Timing::PLAIN
        }),
        capacity_tokens: Some(100_000),
        slots: None,
        cpu_tokens: 0,
        adapter_slots: None,
        step_tokens: None,
    }
}

fn options(kinds: &[EngineKind]) -> Options {
    let count = |role| {
        kinds
            .iter()
            .filter(|kind| kind.role == role)
            .map(|kind| kind.engines)
            .sum()
    };
    let (prefill, kinds) = (count(EngineRole::Prefill), Kinds(kinds.to_vec()));
    Options {
        engines: kinds.0.iter().map(|kind| kind.engines).sum(),
        prefill,
        timing: kinds.usual_timing(),
        capacity_tokens: kinds.usual_capacity_tokens().unwrap(),
        cpu_tokens: kinds.usual_cpu_tokens(),
        kinds,
        keeps_requests: true,
        ..Options::default()
    }
}

/// A row of 65 output tokens, whose prompt is the first `blocks` blocks of a text.
fn row(at_ms: u64, text: u64, blocks: u64, mut recorded: Value) -> Value {
    (recorded["outcome"], recorded["stream"]) = (json!("served"), json!(true));
    let ids = Vec::from_iter((0..blocks).map(|block| 1_000 * text + block));
    json!({"timestamp": at_ms, "input_length": 16 * blocks + 1, "output_length": 65, "block_size": 16, "hash_ids": ids, "recorded": recorded})
}

fn responses(rows: &[Value], policy: &str, options: &Options) -> Vec<Response> {
    let text: String = rows.iter().map(|row| row.to_string() + "\n").collect();
    let trace: Trace = read("t", text.as_bytes(), &ReadOptions::default()).unwrap();
    let policy = PolicyConfig::by_name(policy).unwrap();
    let all = run(&trace, &policy, 1, options, &mut |_| {}).unwrap().requests;
    all.into_iter().map(Option::unwrap).collect()
}

#[test]
fn step_option_replaces_the_recorded_size() {
    // A prompt of 4,097 tokens takes 10 ms for each step.
    let ttft_ms = |recorded, step_tokens| {
        let kind = EngineKind {
            step_tokens: recorded,
            ..kind(1, EngineRole::Both, 1)
        };
        let options = Options {
            step_tokens,
            ..options(&[kind])
        };
        let text = row(0, 1, 256, json!({})).to_string();
        let trace = read("t", text.as_bytes(), &ReadOptions::default()).unwrap();
        let run = run(&trace, &PolicyConfig::default(), 1, &options, &mut |_| {}).unwrap();
        (options.usual_step_tokens(), run.ttft_ms.mean.round())
    };
    assert_eq!(ttft_ms(None, None), (8_192, 10.0));
    assert_eq!(ttft_ms(Some(2_048), None), (2_048, 30.0));
    assert_eq!(ttft_ms(Some(2_048), Some(512)), (512, 90.0));
}

fn cached(rows: &[Value], options: &Options) -> Vec<u32> {
    responses(rows, "kv", options)
        .iter()
        .map(|response| response.cached_tokens)
        .collect()
}

#[test]
fn any_size_keeps_the_mix_of_kinds_and_roles() {
    let unequal = options(&[kind(1, EngineRole::Both, 2), kind(2, EngineRole::Both, 1)]);
    for (engines, groups) in [(1, 0), (3, 1), (4, 1), (6, 2), (300, 100)] {
        let fleet = unequal.resized(engines).fleet();
        assert_eq!(
            fleet.iter().filter(|member| member.ranks == 2).count(),
            groups,
            "{engines}"
        );
    }
    let split = options(&[kind(1, EngineRole::Prefill, 1), kind(2, EngineRole::Decode, 4)]);
    for (engines, prefill) in [(1, 0), (2, 1), (3, 1), (4, 1), (5, 2), (300, 100)] {
        let fleet = split.resized(engines).fleet();
        assert_eq!(
            fleet.iter().filter(|member| member.role == Role::Prefill).count(),
            prefill
        );
        assert!(
            fleet
                .iter()
                .all(|member| (member.ranks == 1) == (member.role == Role::Prefill))
        );
    }
}

#[test]
fn kinds_have_their_own_values_until_an_option_changes() {
    let slow = EngineKind {
        timing: kind(1, EngineRole::Both, 1).timing.map(|timing| timing.faster(0.5)),
        ..kind(1, EngineRole::Both, 1)
    };
    let recorded = options(&[slow, kind(1, EngineRole::Both, 1)]);
    let rows = [row(0, 1, 4, json!({})), row(9_000, 2, 4, json!({}))];
    let times = |options: &Options| {
        responses(&rows, "round-robin", options)
            .iter()
            .map(|it| it.ttft_ms as u32)
            .sum::<u32>()
    };
    assert_eq!(times(&recorded), 20 + 10);
    let timing = slow.timing.map(|timing| timing.faster(4.0));
    assert_eq!(times(&Options { timing, ..recorded }), 5 + 5);
}

#[test]
fn recorded_tier_serves_what_the_gpu_has_lost() {
    let rows = [0, 1, 2, 0]
        .into_iter()
        .zip(0..)
        .map(|(text, at)| row(9_000 * at, text, 100, json!({})));
    for (cpu_tokens, expected) in [(0, 0), (10_000, 1_600)] {
        let small = EngineKind {
            capacity_tokens: Some(2_000),
            cpu_tokens,
            ..kind(1, EngineRole::Both, 1)
        };
        assert_eq!(cached(&Vec::from_iter(rows.clone()), &options(&[small]))[3], expected);
    }
}

#[test]
fn adapters_wait_for_their_slots() {
    let rows = [0, 1].map(|adapter| row(adapter, adapter, 4, json!({"adapter": adapter})));
    for (adapter_slots, waits) in [(Some(2), false), (Some(1), true)] {
        let options = options(&[EngineKind {
            adapter_slots,
            ..kind(1, EngineRole::Both, 1)
        }]);
        assert_eq!(responses(&rows, "round-robin", &options)[1].ttft_ms > 600.0, waits);
    }
}

#[test]
fn cached_tokens_show_answers_and_warm_caches() {
    let one = options(&[kind(1, EngineRole::Both, 1)]);
    let turn = |at_s: u64, text, blocks, cached: u32| row(1_000 * at_s, text, blocks, json!({"cached_tokens": cached}));
    for (second, third) in [(14 * 16, 24 * 16), (10 * 16, 20 * 16)] {
        // The third turn went to an engine without the conversation. The third prompt contains the previous output if the second prompt did.
        let rows = [turn(0, 1, 10, 0), turn(9, 1, 20, second), turn(19, 1, 30, 0)];
        for (block_size, unit) in [(16, 16), (8, 16), (32, 32)] {
            let found = cached(
                &rows,
                &Options {
                    block_size,
                    ..one.clone()
                },
            );
            assert_eq!(found, [0, second, third].map(|tokens| tokens / unit * unit));
        }
    }
    assert_eq!(cached(&[turn(0, 1, 10, 96), turn(400, 2, 10, 96)], &one), [96, 0]);
}

#[test]
fn class_and_tenant_reach_the_routers() {
    let busy = EngineKind {
        slots: Some(1),
        ..kind(1, EngineRole::Both, 1)
    };
    let options = Options {
        max_num_seqs: 1,
        slots_known: true,
        ..options(&[busy])
    };
    let last_wait = |recorded: Value| {
        let mut rows = Vec::from_iter((0..8).map(|at| row(at, at, 4, json!({}))));
        rows.push(row(9, 9, 4, recorded));
        responses(&rows, "kv", &options)[8].ttft_ms
    };
    for recorded in [json!({"class": 1}), json!({"tenant": 1})] {
        assert!(last_wait(recorded) < 0.7 * last_wait(json!({})));
    }
}
