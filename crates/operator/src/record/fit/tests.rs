//! The fit finds the costs of simulated engines, from a start that is far off.

use cairn_fleet::engine_model::{Micros, ModelConfig, Timing};
use cairn_fleet::{Request, Settings, World, keys};
use cairn_routing::DEFAULT_SPEEDS;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::record::costs::{self, EXPERT};

const TIMING: Timing = Timing {
    step_base_s: 0.03,
    prefill_token_s: 2e-4,
    prefill_pair_s: 4e-9,
    decode_sequence_s: 5e-4,
    decode_context_s: 2e-7,
    ..Timing::PLAIN
};

/// The visits of 400 requests to one engine, `per_s` each second.
fn visits(config: ModelConfig, per_s: f64, streamed: bool) -> Vec<Visit> {
    let mut world = World::new(&Settings {
        queue: None,
        ..Settings::default()
    });
    world.add_engine(config, |_| {});
    let mut random = StdRng::seed_from_u64(1);
    for text in 0..400 {
        world.run(Micros::from_seconds(-random.random::<f64>().ln() / per_s));
        let tokens = random.random_range(200..3_000);
        let request = Request {
            keys: keys(text, tokens / config.block_size),
            tokens,
            output: random.random_range(20..120),
            streamed,
            ..Request::default()
        };
        world.send(0, request);
    }
    assert!(world.settles_within(Micros::from_ms(600_000)));
    let visit = |call: &cairn_fleet::Call| Visit {
        rank: call.decode_engine as u32,
        sent: call.sent.unwrap().0.as_seconds(),
        first: call.first_token.filter(|_| streamed).map(Micros::as_seconds),
        end: call.ended.unwrap().as_seconds(),
        tokens: call.request.tokens as f32,
        pairs: (call.request.tokens as f32).powi(2) / 2.0,
        sequences: 1.0,
        context: (call.request.tokens + call.generated / 2) as f32,
        output: call.generated,
        ..Visit::default()
    };
    world.calls.iter().map(visit).collect()
}

#[test]
fn costs_are_found_for_each_shape_of_engine() {
    let plain = ModelConfig {
        timing: TIMING,
        ..ModelConfig::default()
    };
    let group = Timing {
        ranks: 4,
        expert_token_s: 3e-5,
        ..TIMING
    };
    for (name, config, per_s, streamed, tolerance) in [
        ("light load", plain, 0.5, true, 0.02),
        ("heavy load", plain, 2.2, true, 0.02),
        (
            "waits for slots",
            ModelConfig {
                max_num_seqs: 6,
                ..plain
            },
            1.3,
            true,
            0.02,
        ),
        (
            "waits for memory",
            ModelConfig {
                gpu_blocks: 800,
                max_model_len: 4_096,
                ..plain
            },
            1.3,
            true,
            0.03,
        ),
        (
            "small steps",
            ModelConfig {
                max_batched_tokens: 512,
                ..plain
            },
            1.5,
            true,
            0.03,
        ),
        ("group", ModelConfig { timing: group, ..plain }, 2.2, true, 0.04),
        ("no streams", plain, 1.5, false, 0.04),
    ] {
        let mut learned = costs::learned(&DEFAULT_SPEEDS);
        learned[EXPERT] = if config.timing.ranks > 1 { 5e-6 } else { 0.0 };
        let limits = Limits {
            slots: None,
            step_tokens: 8_192,
        };
        let found = fit(&visits(config, per_s, streamed), learned, limits).unwrap().costs;
        let times = |timing: Timing, expert_s: f64| {
            let step_s = timing.step_base_s + 4.0 * (timing.decode_s(1_600) + expert_s);
            [timing.prefill_s(0, 1_600) + 1_600.0 * expert_s, step_s]
        };
        let real = times(config.timing, config.timing.expert_token_s);
        for (fitted, real) in times(costs::timing(&found), found[EXPERT]).into_iter().zip(real) {
            assert!(
                (fitted / real - 1.0).abs() < tolerance,
                "{name}: {fitted} for {real}, {found:?}"
            );
        }
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn any_times_leave_usable_costs() {
    for seed in 0..30 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut any = || 10f64.powf(random.random_range(-6.0..6.0)).floor();
        let mut visits: Vec<Visit> = (0..200)
            .map(|at| Visit {
                rank: at % 3,
                sent: any(),
                first: (at % 2 == 0).then(&mut any),
                end: any(),
                tokens: any() as f32,
                pairs: any() as f32,
                sequences: 1.0,
                context: any() as f32,
                output: any() as u32,
                ..Visit::default()
            })
            .collect();
        visits.sort_by(|a, b| a.sent.total_cmp(&b.sent));
        let limits = Limits {
            slots: None,
            step_tokens: 1,
        };
        let found = fit(&visits, costs::learned(&DEFAULT_SPEEDS), limits).unwrap();
        assert!(
            found.costs.iter().all(|cost| (0.0..=COST_S_MAX).contains(cost)),
            "{found:?}"
        );
    }
}
