//! Fits the engine model's step costs to measurements of a live engine, by least squares over times to first token and
//! times between tokens.

mod plan;
mod token_interval;
mod waves;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::plan::{Plan, Probe};
pub use self::token_interval::{INTERVAL_TOKENS_MIN, token_interval};
pub use self::waves::{CHUNK_TOKENS, ChunkTimes};
use cairn_fleet::engine_model::Timing;

/// One measurement.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Sample {
    /// An uncached prompt, sent while the engine was idle.
    Prefill {
        /// Prompt tokens.
        tokens: u32,
        /// Seconds from sending the request to the first token.
        seconds: f64,
    },
    /// A step that only decoded.
    Decode {
        /// Number of sequences in the batch.
        sequences: u32,
        /// Context tokens, summed over all sequences.
        context: u64,
        /// Seconds between two tokens of one sequence.
        seconds: f64,
    },
}

/// The samples of one prompt length or batch, and the fitted time.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Point {
    /// The sample with the median time.
    #[serde(flatten)]
    pub median: Sample,
    /// Number of samples.
    pub samples: usize,
    /// The time by the fitted costs, in seconds.
    pub fitted_s: f64,
}

impl Point {
    /// Relative deviation of the fitted time from the measured time.
    #[must_use]
    pub fn error(&self) -> f64 {
        self.fitted_s / self.median.seconds() - 1.0
    }
}

/// How far measurements back the costs. Times for more than this are extrapolated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Coverage {
    /// Longest prompt whose prefill was measured.
    pub prompt_tokens: u32,
    /// Most context tokens in a measured decoding step, summed over all sequences.
    pub context_tokens: u64,
    /// Most sequences in a measured decoding step.
    pub sequences: u32,
}

impl Coverage {
    fn of(samples: &[Sample]) -> Self {
        let mut most = Self::default();
        for sample in samples {
            match *sample {
                Sample::Prefill { tokens, .. } => most.prompt_tokens = most.prompt_tokens.max(tokens),
                Sample::Decode { sequences, context, .. } => {
                    most.context_tokens = most.context_tokens.max(context);
                    most.sequences = most.sequences.max(sequences);
                }
            }
        }
        most
    }
}

/// Result of a calibration.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Calibration {
    /// The fitted costs. The costs of host-memory loads and transfers are not fitted, but copied from the input.
    pub timing: Timing,
    /// Seconds that a request takes outside the engine's step: HTTP, tokenization and the network. Equal to `timing.request_base_s`.
    #[serde(rename = "door_s")]
    pub request_overhead_s: f64,
    /// Median relative error of the fit over all samples.
    #[serde(rename = "off_median")]
    pub median_error: f64,
    /// Share of the measured times that the costs in `timing` explain: 1 if the costs predict every sample. Time
    /// outside the engine's steps counts as not explained, because such time says nothing about the GPU.
    #[serde(default)]
    pub explained: f64,
    /// Number of samples.
    pub samples: usize,
    /// How far the samples reach.
    #[serde(default)]
    pub measured_up_to: Coverage,
    /// Prompts by length, then decode batches by size and context.
    #[serde(default)]
    pub points: Vec<Point>,
}

/// Why samples can't be fitted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CalibrateError {
    /// Too few distinct amounts of work.
    #[error("only {found} distinct {what} were measured; measure at least {needed} so that the costs can be separated")]
    TooFew {
        /// The quantity that was varied.
        what: &'static str,
        /// Number of distinct values.
        found: usize,
        /// Minimum number of distinct values.
        needed: usize,
    },
    /// A time that isn't positive.
    #[error("a sample has a time of {0} µs; times have to be above 0")]
    Time(i64),
}

/// Number of costs: per step, prefill token, attention pair, decoding sequence, context token and request.
const COSTS: usize = 6;

impl Sample {
    /// The measured time.
    #[must_use]
    pub fn seconds(&self) -> f64 {
        match *self {
            Self::Prefill { seconds, .. } | Self::Decode { seconds, .. } => seconds,
        }
    }

    /// Number of times that each cost applies to this sample.
    fn amounts(&self, step_tokens: u32) -> [f64; COSTS] {
        match *self {
            Self::Prefill { tokens, .. } => {
                let n = f64::from(tokens);
                // The engine model computes a long prompt in several steps.
                let steps = tokens.div_ceil(step_tokens);
                [f64::from(steps), n, n * n / 2.0, 0.0, 0.0, 1.0]
            }
            Self::Decode { sequences, context, .. } => [1.0, 0.0, 0.0, f64::from(sequences), context as f64, 0.0],
        }
    }
}

/// Fits the costs of computation; `rest` provides what an idle engine doesn't show: loads, transfers and `steps_ahead`. The
/// engine computes at most `step_tokens` tokens in a step.
pub fn fit(samples: &[Sample], rest: Timing, step_tokens: u32) -> Result<Calibration, CalibrateError> {
    if let Some(odd) = samples.iter().find(|s| !s.seconds().is_finite() || s.seconds() <= 0.0) {
        return Err(CalibrateError::Time((odd.seconds() * 1e6) as i64));
    }
    // A disturbed measurement doesn't move the median of the repetitions.
    let (medians, counts): (Vec<Sample>, Vec<usize>) = medians(samples).into_iter().unzip();
    let lengths = medians.iter().filter(|s| matches!(s, Sample::Prefill { .. })).count();
    let batches = medians.len() - lengths;
    for (what, found) in [("prompt lengths", lengths), ("decode batches", batches)] {
        if found < 3 {
            return Err(CalibrateError::TooFew { what, found, needed: 3 });
        }
    }
    // A negative cost is set to 0, and the others are fitted again.
    let mut used = [true; COSTS];
    let costs = loop {
        let costs = solve(&medians, &used, step_tokens);
        match (0..COSTS)
            .filter(|at| costs[*at] < 0.0)
            .min_by(|a, b| costs[*a].total_cmp(&costs[*b]))
        {
            Some(at) => used[at] = false,
            None => break costs,
        }
    };
    let mut off: Vec<f64> = samples
        .iter()
        .map(|s| (dot(&s.amounts(step_tokens), &costs) / s.seconds() - 1.0).abs())
        .collect();
    off.sort_by(f64::total_cmp);
    let mut of_engine = costs;
    of_engine[COSTS - 1] = 0.0;
    let measured: f64 = samples.iter().map(Sample::seconds).sum();
    let missed = samples
        .iter()
        .map(|s| (dot(&s.amounts(step_tokens), &of_engine) - s.seconds()).abs());
    let explained = (1.0 - missed.sum::<f64>() / measured).max(0.0);
    let [
        step_base_s,
        prefill_token_s,
        prefill_pair_s,
        decode_sequence_s,
        decode_context_s,
        request_overhead_s,
    ] = costs;
    let points = medians.iter().zip(counts).map(|(median, samples)| Point {
        median: *median,
        samples,
        fitted_s: dot(&median.amounts(step_tokens), &costs),
    });
    Ok(Calibration {
        timing: Timing {
            step_base_s,
            prefill_token_s,
            prefill_pair_s,
            decode_sequence_s,
            decode_context_s,
            request_base_s: request_overhead_s,
            // The fit can't tell a server's time per token from the GPU's, so `prefill_token_s` has both.
            request_token_s: 0.0,
            // The line follows short prompts too, so it has their overlap.
            prefill_overlap_s: 0.0,
            ..rest
        },
        request_overhead_s,
        median_error: off[off.len() / 2],
        explained,
        samples: samples.len(),
        measured_up_to: Coverage::of(samples),
        points: points.collect(),
    })
}

/// Groups samples of equal work. Returns the median sample of each group, with the size of the group.
fn medians(samples: &[Sample]) -> Vec<(Sample, usize)> {
    let mut groups: BTreeMap<(u32, u64), Vec<Sample>> = BTreeMap::new();
    for sample in samples {
        let work = match *sample {
            Sample::Prefill { tokens, .. } => (0, tokens.into()),
            Sample::Decode { sequences, context, .. } => (sequences, context),
        };
        groups.entry(work).or_default().push(*sample);
    }
    let median = |mut group: Vec<Sample>| {
        group.sort_by(|a, b| a.seconds().total_cmp(&b.seconds()));
        (group[group.len() / 2], group.len())
    };
    groups.into_values().map(median).collect()
}

fn dot(a: &[f64; COSTS], b: &[f64; COSTS]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

/// Minimises squared relative errors over the costs in use: normal equations with scaled columns, solved by Gaussian
/// elimination with partial pivoting.
fn solve(samples: &[Sample], used: &[bool; COSTS], step_tokens: u32) -> [f64; COSTS] {
    let mut scale = [0.0f64; COSTS];
    for sample in samples {
        for (scale, amount) in scale.iter_mut().zip(sample.amounts(step_tokens)) {
            *scale = scale.max(amount / sample.seconds());
        }
    }
    let mut rows = [[0.0f64; COSTS + 1]; COSTS];
    for sample in samples {
        let amounts = sample.amounts(step_tokens);
        let of = |at: usize| {
            if used[at] && scale[at] > 0.0 {
                amounts[at] / sample.seconds() / scale[at]
            } else {
                0.0
            }
        };
        for (at, row) in rows.iter_mut().enumerate() {
            for (other, cell) in row.iter_mut().take(COSTS).enumerate() {
                *cell += of(at) * of(other);
            }
            row[COSTS] += of(at);
        }
    }
    for column in 0..COSTS {
        let Some(pivot) = (column..COSTS).max_by(|a, b| rows[*a][column].abs().total_cmp(&rows[*b][column].abs()))
        else {
            continue;
        };
        rows.swap(column, pivot);
        // No sample contains this cost, or the cost can't be separated from another.
        if rows[column][column].abs() < 1e-12 {
            continue;
        }
        let lead = rows[column];
        for (at, row) in rows.iter_mut().enumerate().filter(|(at, _)| *at != column) {
            debug_assert_ne!(at, column);
            let times = row[column] / lead[column];
            row.iter_mut().zip(lead).for_each(|(cell, lead)| *cell -= times * lead);
        }
    }
    let mut costs = [0.0; COSTS];
    for (at, cost) in costs.iter_mut().enumerate() {
        if used[at] && rows[at][at].abs() >= 1e-12 {
            *cost = rows[at][COSTS] / rows[at][at] / scale[at];
        }
    }
    costs
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_fleet::engine_model::Profile;

    fn fit(samples: &[Sample], rest: Timing) -> Result<Calibration, CalibrateError> {
        super::fit(samples, rest, 8_192)
    }

    #[test]
    fn small_steps_are_no_cost_of_a_token() {
        let known = Timing::llama_8b_h100();
        let mut samples = samples_of(&known, 0.002, 0.0);
        for sample in &mut samples {
            if let Sample::Prefill { tokens, seconds } = sample {
                *seconds += known.step_base_s * f64::from(tokens.div_ceil(512) - 1);
            }
        }
        let fitted = super::fit(&samples, known, 512).unwrap().timing;
        assert!((fitted.prefill_token_s / known.prefill_token_s - 1.0).abs() < 1e-3);
    }

    fn samples_of(timing: &Timing, overhead: f64, noise: f64) -> Vec<Sample> {
        let mut count = 0u32;
        let mut with_noise = |seconds: f64| {
            count += 1;
            seconds * (1.0 + noise * (f64::from(count * 7 % 11) / 5.0 - 1.0))
        };
        let mut out = Vec::new();
        for _ in 0..5 {
            for tokens in [128, 512, 1_024, 2_048, 4_096] {
                let seconds = with_noise(overhead + timing.step_base_s + timing.prefill_s(0, tokens));
                out.push(Sample::Prefill {
                    tokens: tokens as u32,
                    seconds,
                });
            }
            for (sequences, each) in [(1, 64), (1, 4_096), (4, 64), (8, 64), (8, 2_048)] {
                let one = timing.decode_s(each);
                let seconds = with_noise(timing.step_base_s + one * f64::from(sequences));
                out.push(Sample::Decode {
                    sequences,
                    context: each * u64::from(sequences),
                    seconds,
                });
            }
        }
        out
    }

    #[test]
    fn fit_recovers_known_costs() {
        for timing in [Timing::llama_8b_h100(), Timing::llama_70b_8gpu()] {
            let exact = fit(&samples_of(&timing, 0.002, 0.0), timing).unwrap();
            for (ours, theirs) in [
                (exact.timing.step_base_s, timing.step_base_s),
                (exact.timing.prefill_token_s, timing.prefill_token_s),
                (exact.timing.prefill_pair_s, timing.prefill_pair_s),
                (exact.timing.decode_sequence_s, timing.decode_sequence_s),
                (exact.timing.decode_context_s, timing.decode_context_s),
                (exact.request_overhead_s, 0.002),
            ] {
                assert!((ours / theirs - 1.0).abs() < 1e-3, "{exact:?} {timing:?}");
            }
            let noisy = fit(&samples_of(&timing, 0.002, 0.03), timing).unwrap();
            assert!(
                (noisy.timing.prefill_token_s / timing.prefill_token_s - 1.0).abs() < 0.1,
                "{noisy:?}"
            );
            assert!(
                (noisy.timing.step_base_s / timing.step_base_s - 1.0).abs() < 0.1,
                "{noisy:?}"
            );
            assert!(noisy.median_error < 0.03 && noisy.explained > 0.9);
        }
    }

    #[test]
    fn costs_of_a_request_count_once() {
        let known = Profile::assumed().timing;
        let mut samples = samples_of(&known, 0.0, 0.0);
        for sample in &mut samples {
            if let Sample::Prefill { tokens, seconds } = sample {
                *seconds += known.request((*tokens).into()).as_seconds();
            }
        }
        let fitted = fit(&samples, known).unwrap().timing;
        for tokens in [100, 8_000] {
            let ttft_s = |timing: &Timing| timing.request(tokens.into()).as_seconds() + first_token_s(timing, tokens);
            assert!((ttft_s(&fitted) / ttft_s(&known) - 1.0).abs() < 0.001, "{fitted:?}");
        }
    }

    /// Follows a plan on an engine with these costs. As on GPUs, small steps take longer than the straight line says. Times vary
    /// by up to 5 %, and every seventh is disturbed.
    fn measure(timing: &Timing, longest: u32) -> Vec<Sample> {
        let (mut plan, mut samples) = (Plan::new(longest, 3), Vec::new());
        while let Some(probe) = plan.next_within(f64::INFINITY) {
            plan.took(probe, 1.0);
            let (Probe { sequences, tokens }, at) = (probe, samples.len());
            let noise = 0.95 + (at * 7 % 11) as f64 / 100.0;
            let (late_s, burst) = if at % 7 == 0 { (0.3, 0.01) } else { (0.002, 1.0) };
            let seconds = timing.step_base_s + f64::from(sequences) * timing.decode_s(tokens.into());
            samples.push(Sample::Decode {
                sequences,
                context: (sequences * tokens).into(),
                seconds: seconds * noise * burst,
            });
            if sequences == 1 {
                let seconds = first_token_s(timing, tokens.max(256)) * noise + late_s;
                samples.push(Sample::Prefill { tokens, seconds });
            }
        }
        samples
    }

    fn first_token_s(timing: &Timing, tokens: u32) -> f64 {
        timing.step_base_s * f64::from(tokens.div_ceil(8_192)) + timing.prefill_s(0, tokens.into())
    }

    #[test]
    fn long_prompts_give_a_forecast_for_long_contexts() {
        // Calibration fits no costs of experts and drafts.
        for Profile { name, timing, .. } in Profile::all().iter().filter(|profile| profile.timing.ranks == 1) {
            let fitted = fit(&measure(timing, 131_000), *timing).unwrap();
            let token_s = |timing: &Timing| timing.step_base_s + timing.decode_s(120_000);
            let ratios = [
                first_token_s(&fitted.timing, 30_000) / first_token_s(timing, 30_000),
                first_token_s(&fitted.timing, 120_000) / first_token_s(timing, 120_000),
                token_s(&fitted.timing) / token_s(timing),
            ];
            assert!(
                ratios.iter().all(|ratio| (ratio - 1.0).abs() < 0.1),
                "{name}: {ratios:?}"
            );
            let reach = Coverage {
                prompt_tokens: 131_000,
                context_tokens: 131_000,
                sequences: 8,
            };
            assert_eq!(fitted.measured_up_to, reach);
            assert!(fitted.points.iter().all(|point| point.samples == 3));
        }
    }

    #[test]
    fn noise_and_time_outside_the_engine_are_not_explained() {
        let timing = Timing::llama_8b_h100();
        let mut samples = samples_of(&timing, 0.002, 0.0);
        assert!(fit(&samples, timing).unwrap().explained > 0.9);
        let remote = fit(&samples_of(&timing, 1.0, 0.0), timing).unwrap();
        assert!(remote.explained < 0.5, "{remote:?}");
        // A busy engine: a few requests wait for others.
        for (at, sample) in samples.iter_mut().enumerate() {
            let (Sample::Prefill { seconds, .. } | Sample::Decode { seconds, .. }) = sample;
            *seconds = if at % 7 == 0 { 3.0 } else { 0.01 };
        }
        let busy = fit(&samples, timing).unwrap();
        assert!(busy.explained < 0.5, "{busy:?}");
    }

    #[test]
    fn too_few_samples_are_rejected_and_costs_are_not_negative() {
        let timing = Timing::llama_8b_h100();
        let some = samples_of(&timing, 0.0, 0.05);
        assert!(matches!(
            fit(&some[..3], timing),
            Err(CalibrateError::TooFew { found: 0, .. })
        ));
        assert!(matches!(
            fit(
                &[Sample::Prefill {
                    tokens: 1,
                    seconds: 0.0
                }],
                timing
            ),
            Err(CalibrateError::Time(0))
        ));
        let fitted = fit(&some, timing).unwrap();
        assert!(
            fitted.timing.prefill_pair_s >= 0.0
                && fitted.timing.decode_sequence_s >= 0.0
                && fitted.request_overhead_s >= 0.0
        );
    }
}
