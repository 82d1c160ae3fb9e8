//! The routers' signals for each role, next to the best fixed P/D fleet.

use cairn_fleet::engine_model::{Micros, Profile};
use cairn_replay::trace::{ReadOptions, Trace, read};
use cairn_replay::{Autoscaler, Options, Run};
use cairn_routing::PolicyConfig;
use cairn_testkit::fixture;

const SHARE: f64 = 0.95;

/// The load and the targets of docs/replay-results.md, for half an hour.
fn chat() -> Trace {
    let file = "mooncake_conversation.jsonl.gz";
    let opened = std::fs::File::open(fixture("CAIRN_DATA").join(file)).unwrap();
    let mut trace = read(file, opened, &ReadOptions::default()).unwrap();
    trace.rows.retain(|row| row.at < Micros::from_ms(1_800_000));
    trace
}

fn run(trace: &Trace, [prefill, decode]: [u32; 2], autoscaler: Option<Autoscaler>) -> Run {
    let profile: Profile = "qwen3-32b-bf16-2xh100".parse().unwrap();
    let [ttft, tpot] = [10_000, 25].map(|ms| Some(Micros::from_ms(ms)));
    let options = Options {
        engines: prefill + decode,
        prefill,
        timing: Some(profile.bare().timing),
        capacity_tokens: profile.capacity_tokens.unwrap(),
        block_size: 512,
        target: ttft,
        target_tpot: tpot,
        target_share: SHARE.try_into().unwrap(),
        slo_ttft: ttft,
        slo_tpot: tpot,
        autoscaler,
        ..Options::default()
    };
    cairn_replay::run(trace, &PolicyConfig::default(), 1, &options, &mut |_| {}).unwrap()
}

/// The best fixed fleet has three engines of each role.
#[test]
#[ignore = "needs CAIRN_DATA"]
fn chat_settles_within_an_engine_of_the_best_fleet_needs_data() {
    let autoscaler = Autoscaler {
        stabilization: Micros::from_ms(600_000),
        ..Autoscaler::between(1, 32)
    };
    let trace = chat();
    for start in [[2, 2], [8, 8]] {
        let roles = run(&trace, start, Some(autoscaler)).scaling.unwrap().roles;
        let end = [0, 1].map(|role| roles[role].steps.last().unwrap().replicas);
        let share = run(&trace, end, None).goodput.unwrap().request_share;
        assert!(
            end[0] + end[1] <= 7 && share >= SHARE,
            "from {start:?} to {end:?}: {share}"
        );
    }
}

#[test]
fn small_steps_and_few_slots_apply_only_to_their_role() {
    let mut trace = cairn_replay::trace::synthetic("unique", 0).unwrap();
    trace.rows.truncate(20);
    let ttft_ms = |split, prefill_max_num_seqs, decode_step_tokens| {
        let options = Options {
            engines: 3,
            prefill: 1,
            split,
            prefill_max_num_seqs,
            decode_step_tokens,
            ..Options::default()
        };
        let run = cairn_replay::run(&trace, &PolicyConfig::default(), 1, &options, &mut |_| {}).unwrap();
        run.ttft_ms.mean
    };
    let [local, remote] = [cairn_replay::SplitRule::Never, cairn_replay::SplitRule::Above(0)];
    assert!(ttft_ms(local, None, Some(64)) > 3.0 * ttft_ms(local, None, None));
    assert!(ttft_ms(remote, None, Some(64)) < 1.5 * ttft_ms(remote, None, None));
    assert_eq!(ttft_ms(local, Some(1), None), ttft_ms(local, None, None));
}
