//! Fleets with prefill and decode engines: the router's choice of requests to split, compared with fixed thresholds and
//! with no splits.
#![allow(clippy::print_stderr)]

use cairn_fleet::engine_model::{Micros, Profile};
use cairn_replay::trace::{ReadOptions, Row, Trace, read, synthetic};
use cairn_replay::{Link, Network, Options, Response, SplitRule};
use cairn_routing::PolicyConfig;
use cairn_testkit::fixture;

use crate::never_worse::{TRAFFIC, Traffic, trace, with_slos};

/// Mean TTFT and latency with 2 prefill and 6 decode engines. The queue would hide a part of what a bad threshold costs.
fn mean_times(trace: &Trace, split: SplitRule) -> [f64; 2] {
    let options = Options {
        prefill: 2,
        split,
        queue: false,
        ..Options::default()
    };
    let run = cairn_replay::run(trace, &PolicyConfig::default(), 1, &options, &mut |_| {}).unwrap();
    assert!(run.simulated >= 1.0 && run.refused == 0);
    assert_eq!(run.split_share > 0.0, split != SplitRule::Never, "{split:?}");
    eprintln!(
        "{} {split:?}: {:.0} ms, {:.1} % split",
        trace.name,
        run.ttft_ms.mean,
        run.split_share * 100.0
    );
    [run.ttft_ms.mean, run.e2e_ms.mean]
}

#[test]
#[ignore = "slow; `cargo xtask soak` runs it"]
fn router_beats_the_best_threshold_on_mixed_load() {
    let mut trace = synthetic("mixed", 0).unwrap();
    trace.rows.truncate(4_000);
    let mut lengths: Vec<u32> = trace.rows.iter().map(|row| row.input).collect();
    lengths.sort_unstable();
    // No prompt is cached, so the thresholds that matter are the lengths. Long prompts are searched more closely:
    // splitting a part of the long prompts is best.
    let shares = [0, 50, 80, 88, 90, 92, 93, 94, 95, 96, 97, 98, 99];
    let thresholds = shares.map(|percent| lengths[lengths.len() * percent / 100]);
    let fixed = thresholds.map(|tokens| mean_times(&trace, SplitRule::Above(tokens)));
    let [best, latency_of_best] = fixed.into_iter().min_by(|a, b| a[0].total_cmp(&b[0])).unwrap();
    let [[router, latency], [never, _]] = [SplitRule::Auto, SplitRule::Never].map(|rule| mean_times(&trace, rule));
    assert!(router <= 1.03 * best, "{router:.0} ms, best threshold {best:.0} ms");
    assert!(
        latency <= 0.95 * latency_of_best,
        "{latency:.0} ms, best threshold {latency_of_best:.0} ms"
    );
    assert!(router <= 1.03 * never, "{router:.0} ms, without splits {never:.0} ms");
}

/// The mean TTFT may be 3 % above that of a router that never disaggregates.
#[test]
#[ignore = "needs CAIRN_DATA"]
fn splits_cost_at_most_three_percent_on_public_traces_needs_data() {
    for (file, speed) in [
        ("mooncake_conversation_10min.jsonl.gz", 1.0),
        ("mooncake_synthetic.jsonl.gz", 1.0),
        ("claudecode_60min_b512.jsonl.gz", 1.0),
        ("taubench_airline_b16.jsonl.gz", 20.0),
    ] {
        let opened = std::fs::File::open(fixture("CAIRN_DATA").join(file)).unwrap();
        let trace = read(file, opened, &ReadOptions::default()).unwrap().faster(speed);
        let run = |split| {
            let options = Options {
                prefill: 2,
                split,
                ..Options::default()
            };
            let run = cairn_replay::run(&trace, &PolicyConfig::default(), 1, &options, &mut |_| {}).unwrap();
            run.ttft_ms.mean
        };
        let (router, never) = (run(SplitRule::Auto), run(SplitRule::Never));
        assert!(
            router <= 1.03 * never,
            "{file}: {router:.0} ms, without splits {never:.0} ms"
        );
    }
}

/// SLO attainment after two minutes, with 4 prefill and 4 decode engines on two networks with a tenfold slower link in
/// between.
fn attainment_on_two_networks(trace: &Trace, networks_known: bool, seed: u64) -> f64 {
    let (ttft, tpot) = (Micros::from_ms(500), Micros::from_ms(25));
    let options = Options {
        prefill: 4,
        timing: Some("qwen3-32b-bf16-2xh100".parse::<Profile>().unwrap().bare().timing),
        capacity_tokens: 300_000,
        block_size: 128,
        network: Network {
            networks: 2,
            between: Link::Slow(10.0),
            ..Network::default()
        },
        networks_known,
        target: Some(ttft),
        target_tpot: Some(tpot),
        keeps_requests: true,
        ..Options::default()
    };
    let run = cairn_replay::run(trace, &PolicyConfig::default(), seed, &options, &mut |_| {}).unwrap();
    let late = (trace.rows.iter().zip(&run.requests)).filter(|(row, _)| row.at >= Micros::from_ms(120_000));
    let meets_slos = |(row, response): &(&Row, &Option<Response>)| {
        response.is_some_and(|got| {
            got.ttft_ms <= ttft.ms() && got.e2e_ms - got.ttft_ms <= tpot.ms() * f64::from(row.output - 1)
        })
    };
    late.clone().filter(meets_slos).count() as f64 / late.count() as f64
}

/// The twin knows the networks, and never uses the tenfold slower link between them.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn slow_link_costs_at_most_two_points_after_two_minutes() {
    for (seed, speed) in [(1, 2.0), (2, 4.0), (3, 5.0)] {
        let mut trace = synthetic("unique", seed).unwrap().faster(speed);
        trace.rows.retain(|row| row.at < Micros::from_ms(360_000));
        let [learned, known] = [false, true].map(|known| attainment_on_two_networks(&trace, known, seed));
        eprintln!("speed {speed}: {learned:.3}, inside networks {known:.3}");
        assert!(
            known > 0.8 && learned >= known - 0.02,
            "{learned:.3}, inside networks {known:.3}"
        );
    }
}

/// Decode engines recompute after a failed transfer, so only the times show that two of three paths are broken.
/// Routers that don't know the zones may lose ten points of SLO attainment.
#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn three_zones_without_paths_cost_little() {
    let (ttft, tpot) = (Micros::from_ms(10_000), Micros::from_ms(25));
    let traffic = Traffic {
        per_s: 6.0,
        span_s: [0.0, 400.0],
        shared: 512,
        own: 11_000,
        output: 350,
        ..TRAFFIC
    };
    for (seed, routers) in [(1, 2), (2, 1)] {
        let [learned, known] = [false, true].map(|networks_known| {
            let options = Options {
                engines: 15,
                prefill: 9,
                routers,
                timing: Some("qwen3-32b-bf16-2xh100".parse::<Profile>().unwrap().bare().timing),
                capacity_tokens: 300_000,
                block_size: 512,
                network: Network {
                    networks: 3,
                    between: Link::Broken,
                    recomputes: true,
                    ..Network::default()
                },
                networks_known,
                slo_ttft: Some(ttft),
                slo_tpot: Some(tpot),
                ..Options::default()
            };
            let trace = trace(seed, &[traffic]);
            let run = cairn_replay::run(&trace, &PolicyConfig::default(), seed, &with_slos(options), &mut |_| {});
            run.unwrap().goodput.unwrap().request_share
        });
        assert!(
            known > 0.95 && learned >= known - 0.1,
            "{learned:.3}, inside zones {known:.3}"
        );
    }
}
