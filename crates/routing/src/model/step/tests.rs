//! Tests of learning from exact, noisy and absurd times.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

/// Llama-8B on one H100, and DeepSeek-R1 on eight H200.
const ENGINES: [[f64; PARTS]; 2] = [
    [3e3, 6_110.0, 15.7, 7.91e-4, 12.1, 0.0479, 0.0, 0.0],
    [9e3, 9_190.0, 18.6, 3.54e-3, 336.0, 0.00976, 0.0, 0.0],
];

fn prefill(tokens: f64, cached: f64) -> Amounts {
    Amounts {
        trips: 1.0,
        steps: 1.0,
        prefill_tokens: tokens,
        prefill_pairs: tokens * (cached + tokens / 2.0),
        ..Amounts::default()
    }
}

fn decode(sequences: f64, context: f64) -> Amounts {
    Amounts {
        steps: 100.0,
        sequences: 100.0 * sequences,
        context: 100.0 * sequences * context,
        ..Amounts::default()
    }
}

fn true_us(costs: [f64; PARTS], amounts: &Amounts) -> f64 {
    let engine = StepModel {
        costs,
        ..StepModel::new(false)
    };
    engine.time_us(amounts)
}

fn learned(costs: [f64; PARTS], count: u64, mut late: impl FnMut(u64, &mut SmallRng) -> f64) -> StepModel {
    let mut model = StepModel::new(false);
    let mut random = SmallRng::seed_from_u64(count);
    for number in 0..count {
        let mut tokens = || 2f64.powf(random.random_range(6.0..16.0));
        let first = tokens();
        let second = tokens();
        let amounts = match number % 2 {
            0 => prefill(first, second),
            _ => decode(random.random_range(1.0..64.0), first),
        };
        let sample = Sample {
            amounts,
            took_us: true_us(costs, &amounts) * late(number, &mut random),
            doubt_us: 0.0,
        };
        model.observe(Micros::from_ms(100 * number), &sample);
    }
    model
}

fn worst_error(model: &StepModel, costs: [f64; PARTS]) -> f64 {
    let loads = [
        prefill(100.0, 0.0),
        prefill(4e3, 0.0),
        prefill(12e4, 0.0),
        prefill(500.0, 1e5),
        decode(1.0, 500.0),
        decode(3.0, 11e4),
        decode(200.0, 1e3),
    ];
    let errors = loads.map(|load| (model.time_us(&load) / true_us(costs, &load) - 1.0).abs());
    errors.into_iter().fold(0.0, f64::max)
}

#[test]
fn costs_of_unlike_engines_are_learned_from_noisy_times() {
    for costs in ENGINES {
        let model = learned(costs, 400, |_, random| random.random_range(0.85..1.15));
        assert!(worst_error(&model, costs) < 0.2, "{:?}", model.costs);
    }
}

#[test]
fn stalls_change_little_even_if_the_first_response_has_one() {
    let model = learned(
        ENGINES[0],
        1_000,
        |number, _| if number % 25 == 0 { 400.0 } else { 1.0 },
    );
    assert!(worst_error(&model, ENGINES[0]) < 0.2, "{:?}", model.costs);
}

#[test]
fn first_long_contexts_leave_the_time_of_short_ones_alone() {
    let mut model = StepModel::new(false);
    let short = decode(1.0, 500.0);
    let long = decode(3.0, 11e4);
    for amounts in [[short; 50].as_slice(), &[long; 3]].concat() {
        let sample = Sample {
            amounts,
            took_us: true_us(ENGINES[0], &amounts),
            doubt_us: 0.0,
        };
        model.observe(Micros(0), &sample);
    }
    for (amounts, error) in [(short, 0.03), (long, 0.15)] {
        assert!((model.time_us(&amounts) / true_us(ENGINES[0], &amounts) - 1.0).abs() < error);
    }
}

#[test]
fn model_recovers_soon_from_a_large_correction_that_was_wrong() {
    for costs in ENGINES {
        let mut model = learned(costs, 400, |_, _| 1.0);
        model.rescale(1.0 / 40.0);
        for amounts in [prefill(4e3, 0.0), decode(8.0, 4e3), prefill(3e4, 0.0)].repeat(8) {
            let sample = Sample {
                amounts,
                took_us: true_us(costs, &amounts),
                doubt_us: 0.0,
            };
            model.observe(Micros::from_ms(40_000), &sample);
        }
        let load = prefill(1e4, 0.0);
        let ratio = model.time_us(&load) / true_us(costs, &load);
        assert!((0.8..1.25).contains(&ratio), "{ratio}");
    }
}

#[test]
fn any_times_leave_usable_speeds() {
    for seed in 0..50 {
        let model = learned(ENGINES[0], 100 + seed, |_, random| {
            10f64.powf(random.random_range(-9.0..9.0))
        });
        assert!(model.costs.iter().all(|cost| cost.is_finite() && *cost > 0.0));
        assert!((0..PARTS).all(|at| model.covariance[at][at] > 0.0));
    }
}

/// A decode engine with steps of `step_tokens` and 12 responses. Prefills alternate with stalled responses.
fn learned_with_steps_of(step_tokens: f64, prefills: u32) -> (StepModel, f64) {
    let mut model = StepModel::new(true);
    let further = 1.0 / step_tokens - 1.0 / 8_192.0;
    let engine = StepModel {
        costs: ENGINES[0],
        further,
        ..StepModel::new(true)
    };
    let mut observe = |amounts: Amounts| {
        let sample = Sample {
            amounts,
            took_us: engine.time_us(&amounts),
            doubt_us: 0.0,
        };
        model.observe(Micros(0), &sample);
    };
    let first_token = |tokens: f64| Amounts {
        sequences: 12.0,
        context: 12.0 * 4e3,
        awaited_tokens: tokens,
        ..prefill(tokens, 0.0)
    };
    (0..50).for_each(|_| observe(decode(12.0, 4e3)));
    for tokens in (0..prefills).map(|number| f64::from(1_000 + number % 3 * 1_500)) {
        observe(first_token(tokens));
        observe(Amounts {
            prefill_tokens: tokens,
            ..decode(12.0, 4e3)
        });
    }
    let error = model.time_us(&first_token(6e3)) / engine.time_us(&first_token(6e3)) - 1.0;
    (model, error)
}

#[test]
fn five_prefills_teach_their_time_at_any_step_size() {
    for step_tokens in [32.0, 64.0, 256.0, 1_536.0, 8_192.0] {
        let (_, error) = learned_with_steps_of(step_tokens, 5);
        assert!(error.abs() < 0.25, "{step_tokens}: {error}");
    }
}

#[test]
fn small_steps_are_not_taken_for_slow_tokens() {
    for step_tokens in [32.0, 64.0, 256.0] {
        let (model, _) = learned_with_steps_of(step_tokens, 40);
        let size = 1.0 / model.further_steps(0.0);
        assert!(
            (0.5..2.0).contains(&(size / step_tokens)),
            "{size} instead of {step_tokens}"
        );
    }
}
