//! The gains of `kv` on groups in lockstep, on ten minutes of public chat. The manual has the full figures.

use cairn_fleet::engine_model::{Micros, Profile};
use cairn_replay::{Options, Run, SplitRule};
use cairn_routing::PolicyConfig;

use crate::targets::data;

fn replay(policy: &str, engines: u32, change: impl FnOnce(&mut Options)) -> Run {
    replay_seed(1, policy, engines, change)
}

fn replay_seed(seed: u64, policy: &str, engines: u32, change: impl FnOnce(&mut Options)) -> Run {
    let profile: Profile = "glm-5.2-8xb200".parse().unwrap();
    let (first, later) = (Some(Micros::from_ms(10_000)), Some(Micros::from_ms(33)));
    let mut options = Options {
        engines,
        timing: Some(profile.bare().timing),
        capacity_tokens: 1_200_000,
        block_size: 512,
        target: first,
        slo_ttft: first,
        target_tpot: later,
        slo_tpot: later,
        ..Options::default()
    };
    change(&mut options);
    let trace = data("mooncake_conversation_10min.jsonl.gz").faster(3.0);
    cairn_replay::run(
        &trace,
        &PolicyConfig::by_name(policy).unwrap(),
        seed,
        &options,
        &mut |_| {},
    )
    .unwrap()
}

fn missed(run: &Run) -> f64 {
    1.0 - run.goodput.as_ref().unwrap().request_share
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn groups_miss_far_fewer_targets_than_under_lmetric_needs_data() {
    let simple = replay("lmetric", 5, |_| {});
    for routers in [1, 4] {
        let kv = replay("kv", 5, |options| options.routers = routers);
        assert!(missed(&kv) < missed(&simple) / 4.0, "{routers}: {}", missed(&kv));
    }
    let without_targets = replay("kv", 5, |options| (options.target, options.target_tpot) = (None, None));
    assert!(missed(&without_targets) < missed(&simple) / 2.0);
    assert!(without_targets.e2e_ms.p50 < simple.e2e_ms.p50 && without_targets.e2e_ms.p99 < simple.e2e_ms.p99);
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn knowing_the_groups_sacrifices_nobody_needs_data() {
    let tokens = |run: &Run| run.goodput.as_ref().unwrap().token_share;
    // The p99 of one run varies by more than the gain, so the seeds count together.
    let mut p99_gain_ms = 0.0;
    for seed in 1..=6 {
        let [known, hidden] =
            [true, false].map(|known| replay_seed(seed, "kv", 9, |options| options.lockstep_known = known));
        assert!(tokens(&known) >= tokens(&hidden), "seed {seed}");
        assert!(known.e2e_ms.mean <= hidden.e2e_ms.mean, "seed {seed}");
        p99_gain_ms += hidden.e2e_ms.p99 - known.e2e_ms.p99;
    }
    assert!(p99_gain_ms >= 0.0, "{p99_gain_ms}");
}

/// The router's own choice may have a fifth more median latency than disaggregating every request, and half a point more misses.
#[test]
#[ignore = "needs CAIRN_DATA"]
fn prompts_stay_off_decode_groups_needs_data() {
    let rules = [SplitRule::Auto, SplitRule::Above(0)];
    let [own, all] = rules.map(|split| replay("kv", 3, |options| (options.prefill, options.split) = (2, split)));
    assert!(missed(&own) <= missed(&all) + 0.005, "{}", missed(&own));
    assert!(own.e2e_ms.p50 <= 1.2 * all.e2e_ms.p50);
}
