//! Performance targets of the `kv` policy on public traces, in quick form. The full measurements are in docs/replay.md.
#![allow(clippy::print_stderr)]

use cairn_replay::trace::{ReadOptions, Trace, read, synthetic};
use cairn_replay::{Model, Options, Run, Scenario};
use cairn_routing::PolicyConfig;
use cairn_routing::policy::{Prefix, Sticky};
use cairn_testkit::fixture;

/// The P90 of `lmetric` in 0.3.0 with the reference model: on the conversations, and on the shared prefixes at 40 times
/// the speed. `lmetric` has since become a tenth faster on both, so the margins against today's `lmetric` are smaller.
/// `kv` keeps the earlier margins against these values.
const EARLIER_LMETRIC_P90_MS: [f64; 2] = [3_047.0, 95.0];

/// A public trace.
pub fn data(file: &str) -> Trace {
    let opened = std::fs::File::open(fixture("CAIRN_DATA").join(file)).unwrap();
    read(file, opened, &ReadOptions::default()).unwrap()
}

fn one(trace: &Trace, policy: &PolicyConfig, options: &Options) -> Run {
    let run = cairn_replay::run(trace, policy, 1, options, &mut |_| {}).unwrap();
    eprintln!(
        "{} {policy:?}: hit {:.3}, P50 {:.0}, P90 {:.0}, P99 {:.0}, busy {:.2}, work {:.2}",
        trace.name, run.hit, run.ttft_ms.p50, run.ttft_ms.p90, run.ttft_ms.p99, run.utilisation, run.work_max_over_mean
    );
    run
}

fn named(name: &str) -> PolicyConfig {
    PolicyConfig::by_name(name).unwrap()
}

fn reference() -> Options {
    Options {
        model: Model::Reference,
        ..Options::default()
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn prefix_policy_reproduces_published_results() {
    let trace = synthetic("sagemaker-8k", 0).unwrap();
    let options = Options {
        engines: 7,
        ..Options::default()
    };
    let (random, prefix) = (
        one(&trace, &named("random"), &options),
        one(&trace, &named("prefix"), &options),
    );
    assert!((0.25..0.30).contains(&random.hit), "{}", random.hit);
    assert!((0.80..0.83).contains(&prefix.hit), "{}", prefix.hit);
    let falls = |of: fn(&Run) -> f64| 1.0 - of(&prefix) / of(&random);
    let (p50, p90) = (falls(|run| run.ttft_ms.p50), falls(|run| run.ttft_ms.p90));
    assert!((0.71..0.78).contains(&p50), "{p50}");
    assert!((0.33..0.39).contains(&p90), "{p90}");
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn kv_beats_tuned_policies_on_conversation_trace_needs_data() {
    let trace = data("mooncake_conversation.jsonl.gz");
    let (trace, options) = (trace.faster(2.0), reference());
    let kv = one(&trace, &named("kv"), &options);
    // Best parameters found by `cairn replay --tune` on this trace.
    let prefix = PolicyConfig::Prefix(Prefix {
        prefix_length: 16_384,
        concurrency_threshold: 1,
    });
    let sticky = PolicyConfig::Sticky(Sticky {
        cached_percent: 50,
        tau_tokens: 131_072,
    });
    let prefix = one(&trace, &prefix, &options);
    assert!(kv.ttft_ms.p90 < 0.5 * prefix.ttft_ms.p90 && kv.ttft_ms.p99 < 0.7 * prefix.ttft_ms.p99);
    let mut best_p90 = f64::INFINITY;
    for other in [named("lmetric"), named("least-tokens"), sticky] {
        let other = one(&trace, &other, &options).ttft_ms;
        best_p90 = best_p90.min(other.p90);
        // The queue lets short prompts pass the longest prompts, which decide p99. So that may be 5 % longer.
        for (ours, theirs) in [
            (kv.ttft_ms.p50, other.p50),
            (kv.ttft_ms.p90, other.p90),
            (kv.ttft_ms.p99, 1.05 * other.p99),
        ] {
            assert!(ours <= theirs, "{ours} {theirs}");
        }
    }
    let late = Options {
        index_lag: cairn_fleet::engine_model::Micros(5_000_000),
        ..options.clone()
    };
    assert!(one(&trace, &named("kv"), &late).hit > kv.hit - 0.005);
    let eight = Options {
        routers: 8,
        ..options.clone()
    };
    // How soon each of eight routers learns of the others' choices is random, so this takes the mean of five seeds.
    let hits = (1..=5).map(|seed| {
        cairn_replay::run(&trace, &named("kv"), seed, &eight, &mut |_| {})
            .unwrap()
            .hit
    });
    // Each router's queue has only an eighth of the requests, so eight routers lack the half point that a single router
    // gains from queueing. They may lose two points of hit rate in all.
    assert!(hits.sum::<f64>() / 5.0 > kv.hit - 0.02);
    let peers = Options {
        peer_fetch: true,
        ..options.clone()
    };
    let shared = Options {
        shared_tokens: 24_000_000,
        ..options
    };
    // A fetch crosses the network and then the link to the GPU, and both engines keep a copy.
    for (fetching, margin) in [(peers, 0.86), (shared, 0.8)] {
        let run = one(&trace, &named("kv"), &fetching);
        assert!(run.oracle_fraction >= 0.95 && run.ttft_ms.p90 < margin * best_p90);
        assert!(run.ttft_ms.p90 < 0.75 * EARLIER_LMETRIC_P90_MS[0]);
    }
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn kv_beats_other_policies_on_half_idle_shared_prefix_trace_needs_data() {
    let tau = data("taubench_airline_b16.jsonl.gz");
    // (speed, maximum P90 relative to lmetric). With idle engines, policies differ little.
    for (speed, margin) in [(20.0, 0.97), (40.0, 1.0), (90.0, 0.97)] {
        for options in [reference(), Options::default()] {
            let tau = tau.clone().faster(speed);
            let kv = one(&tau, &named("kv"), &options).ttft_ms;
            assert!(speed != 40.0 || kv.p90 <= 0.9 * EARLIER_LMETRIC_P90_MS[1]);
            for other in ["lmetric", "sticky", "least-tokens"] {
                let theirs = one(&tau, &named(other), &options).ttft_ms;
                assert!(kv.p50 <= 1.02 * theirs.p50 && kv.p90 <= 1.02 * theirs.p90 && kv.p99 <= 1.02 * theirs.p99);
                assert!(other != "lmetric" || kv.p90 <= margin * theirs.p90);
            }
        }
    }
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn kv_spreads_hot_prefix_while_max_hit_overloads_one_engine_needs_data() {
    let tau = data("taubench_airline_b16.jsonl.gz");
    let (tau, options) = (tau.faster(90.0), reference());
    let batched = one(&tau, &named("kv"), &Options::default());
    assert!(batched.utilisation > 0.4 && batched.work_max_over_mean <= 1.15);
    let (kv, greedy) = (
        one(&tau, &named("kv"), &options),
        one(&tau, &named("max-hit"), &options),
    );
    assert!(kv.utilisation > 0.4 && kv.work_max_over_mean <= 1.15);
    assert!(greedy.work_max_over_mean > 7.0 && greedy.ttft_ms.p90 > 20.0 * kv.ttft_ms.p90);
    let conversation = data("mooncake_conversation.jsonl.gz");
    let hot = Scenario::HotPrefix.shape(conversation.faster(2.0));
    let run = one(&hot, &named("kv"), &options);
    assert!(run.utilisation > 0.4 && run.work_max_over_mean <= 1.06);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn hit_rate_reaches_oracle_with_enough_capacity() {
    for name in ["longctx", "rag", "agent"] {
        let run = one(&synthetic(name, 0).unwrap(), &named("kv"), &reference());
        assert!(run.oracle_fraction >= 0.98, "{name}");
    }
}

#[test]
#[ignore = "needs CAIRN_DATA"]
fn hit_rate_reaches_oracle_on_coding_sessions_needs_data() {
    let run = one(&data("claudecode_60min_b512.jsonl.gz"), &named("kv"), &reference());
    assert!(run.oracle_fraction >= 0.98);
}
