//! Several routers get about the SLO attainment of one (ADR 40).

use cairn_fleet::engine_model::Micros;
use cairn_replay::Options;
use cairn_routing::PolicyConfig;

use crate::never_worse::{PLAIN, TRAFFIC, Traffic, fleet, trace, with_slos};

/// The mean SLO attainment of a few traces, in percent.
fn attainment(traffic: Traffic, options: &Options) -> f64 {
    let of_seed = |seed| {
        let run = cairn_replay::run(
            &trace(seed, &[traffic]),
            &PolicyConfig::default(),
            seed,
            options,
            &mut |_| {},
        );
        run.unwrap().goodput.unwrap().request_share
    };
    50.0 * (of_seed(1) + of_seed(2))
}

fn tight(engines: u32, prefill: u32) -> Options {
    with_slos(Options {
        prefill,
        block_size: 512,
        slo_tpot: Some(Micros::from_ms(25)),
        ..fleet(engines, PLAIN)
    })
}

fn documents(per_s: f64) -> Traffic {
    Traffic {
        per_s,
        own: 12_000,
        output: 150,
        ..TRAFFIC
    }
}

#[track_caller]
fn assert_holds_with_eight(traffic: Traffic, options: Options) {
    let one = attainment(traffic, &options);
    let eight = attainment(traffic, &Options { routers: 8, ..options });
    // The traces are short, so the routers' first estimates count much. Eight routers may lose three points.
    assert!(eight > one - 3.0, "{eight} against {one}");
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn eight_routers_do_not_stall_the_same_worker() {
    assert_holds_with_eight(documents(12.0), tight(20, 0));
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn eight_routers_keep_the_queues_of_prefill_workers_short() {
    assert_holds_with_eight(documents(12.0), tight(13, 7));
}
