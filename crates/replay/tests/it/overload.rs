//! More users than the caches have room for.

use cairn_fleet::engine_model::{Micros, Timing};
use cairn_replay::trace::{Trace, synthetic};
use cairn_replay::{GeneratedLoad, Model, Options, Run, StoreView};
use cairn_routing::PolicyConfig;

use crate::targets::data;

/// The first loads with about a hundred users or fewer, which take the least time.
const GENERATED_SEEDS: [u64; 4] = [7, 8, 10, 11];

fn kv(trace: &Trace, options: &Options) -> Run {
    cairn_replay::run(trace, &PolicyConfig::by_name("kv").unwrap(), 1, options, &mut |_| {}).unwrap()
}

/// Four engines whose caches hold the conversations of about 40 users.
fn agents(users: u32, routers: u32, queue: bool) -> Options {
    Options {
        users,
        routers,
        queue,
        engines: 4,
        capacity_tokens: 64_000,
        block_size: 16,
        duration: Micros(150_000_000),
        timing: Some(Timing {
            step_base_s: 0.02,
            prefill_token_s: 2e-4,
            ..Timing::llama_8b_h100()
        }),
        ..Options::default()
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn fleet_keeps_its_throughput_with_three_times_the_users() {
    let trace = synthetic("overload", 1).unwrap();
    let fitting = kv(&trace, &agents(28, 1, false)).throughput_rps;
    assert!(kv(&trace, &agents(96, 1, false)).throughput_rps < 0.5 * fitting);
    for routers in [1, 2, 3] {
        let run = kv(&trace, &agents(96, routers, true));
        assert!(
            run.throughput_rps > fitting,
            "{routers}: {} {fitting}",
            run.throughput_rps
        );
        assert_eq!(run.refused, 0);
        assert!(run.hit > 0.85, "{routers}: {}", run.hit);
        let longest = run.ttft_curve_ms.last().unwrap();
        assert!(*longest < 120_000.0, "{routers}: {longest}");
    }
}

/// Conversations that begin together also grow together, by more than the reserve that the mean of earlier
/// conversations suggests.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn conversations_that_outgrow_the_caches_do_not_evict_each_other() {
    for (seed, users, routers) in [(1, 60, 1), (2, 60, 2), (3, 96, 1), (4, 96, 2)] {
        let trace = synthetic("overload", seed).unwrap();
        let fitting = kv(&trace, &agents(36, 1, false)).throughput_rps;
        let run = kv(&trace, &agents(users, routers, true));
        assert!(
            run.throughput_rps > 0.9 * fitting && run.hit > 0.88,
            "seed {seed}: {} of {fitting} requests per second, hit rate {}",
            run.throughput_rps,
            run.hit
        );
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn fast_engines_hold_no_conversation_back_however_small_their_caches() {
    let options = Options {
        users: 96,
        engines: 4,
        capacity_tokens: 64_000,
        block_size: 16,
        duration: Micros(60_000_000),
        timing: Some(Timing {
            step_base_s: 0.02,
            prefill_token_s: 1e-5,
            ..Timing::llama_8b_h100()
        }),
        ..Options::default()
    };
    let run = kv(&synthetic("overload", 1).unwrap(), &options);
    assert!(run.hit < 0.8, "the conversations don't fit: {}", run.hit);
    let longest = run.ttft_curve_ms.last().unwrap();
    assert!(
        run.ttft_ms.p99 < 1_500.0 && *longest < 4_000.0,
        "{:?}, {longest}",
        run.ttft_ms
    );
}

/// These traces pause for minutes and repeat tokens only a few times. A limit would leave engines idle while requests
/// wait.
#[test]
#[ignore = "needs CAIRN_DATA"]
fn small_caches_do_not_hold_back_traffic_with_little_reuse_needs_data() {
    for (file, capacity_tokens) in [
        ("mooncake_conversation.jsonl.gz", 3_000_000),
        ("mooncake_synthetic.jsonl.gz", 500_000),
    ] {
        let options = Options {
            capacity_tokens,
            ..Options::default()
        };
        let run = kv(&data(file).faster(2.0), &options);
        assert!(run.ttft_ms.p90 < 10_000.0, "{file}: {:?}", run.ttft_ms);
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
        run.refused == 0 && run.ttft_ms.p50 < 1_200.0 && run.ttft_ms.p90 < 6_600.0,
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

#[test]
fn policy_that_refuses_requests_does_not_win_by_it() {
    let trace = synthetic("flood", 1).unwrap();
    let options = Options {
        engines: 1,
        deadline: Some(Micros(500_000)),
        ..Options::default()
    };
    let random = PolicyConfig::by_name("random").unwrap();
    let runs = vec![
        kv(&trace, &options),
        cairn_replay::run(&trace, &random, 1, &options, &mut |_| {}).unwrap(),
    ];
    let refused = runs[0].refused;
    let table = cairn_replay::Report::new(&trace, runs).table();
    assert!(table.contains(&format!("  {refused} refused")), "{table}");
    assert!(
        table.contains("can't be compared") && !table.contains("beats"),
        "{table}"
    );
}

/// Under overload, the throughput may be 5 % below that of a load that fits in the caches.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn responses_without_streams_serve_as_much() {
    let trace = synthetic("overload", 1).unwrap();
    let fitting = kv(&trace, &agents(28, 1, false)).throughput_rps;
    for (users, routers, queue) in [(28, 1, false), (96, 1, true), (96, 2, true)] {
        let options = Options {
            streamed: false,
            ..agents(users, routers, queue)
        };
        let run = kv(&trace, &options);
        assert!(
            run.throughput_rps > 0.95 * fitting,
            "{users}, {routers}: {} {fitting}",
            run.throughput_rps
        );
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn generated_loads_are_not_lost() {
    for seed in GENERATED_SEEDS {
        let mut load = GeneratedLoad::draw(seed);
        load.profile = load.profile.bare();
        let compared = load.compare(Micros(600_000_000)).unwrap();
        assert!(!compared.is_lost, "{compared:#?}");
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn inferred_store_is_a_tier_only_if_it_keeps_conversations() {
    let trace = synthetic("overload", 1).unwrap();
    let with = |shared_tokens, shared_view| {
        let options = Options {
            shared_tokens,
            shared_view,
            ..agents(96, 2, true)
        };
        kv(&trace, &options)
    };
    let [empty, unknown] = [StoreView::Inferred, StoreView::Hidden].map(|view| with(16, view));
    assert!(empty.throughput_rps > 0.99 * unknown.throughput_rps, "{empty:?}");
    assert!(empty.hit > unknown.hit - 0.005, "{empty:?}");

    let [large, unknown] = [StoreView::Inferred, StoreView::Hidden].map(|view| with(100_000_000, view));
    let rates = [&large, &unknown].map(|run| run.throughput_rps);
    assert!(rates[0] > 1.05 * rates[1], "{rates:?}");
    assert!((large.predicted_hit - large.hit).abs() < 0.05, "{large:?}");
}
