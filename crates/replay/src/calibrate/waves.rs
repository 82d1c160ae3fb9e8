//! Finds `attention_wave_tokens` from the times of small chunks after one long, cached context.

use cairn_fleet::engine_model::{Chunks, Timing};

/// The chunks to measure, in tokens. They include the usual sizes of small steps, where a wrong wave would matter most. None exceeds the
/// smallest default step of vLLM.
pub const CHUNK_TOKENS: [u32; 13] = [64, 128, 192, 256, 320, 384, 512, 640, 768, 1_024, 1_152, 1_536, 2_048];
/// The waves that are tried: from 128 heads on a small GPU to four heads on an H100.
const WAVE_TOKENS: std::ops::RangeInclusive<u32> = 64..=4_224;
const WAVE_TOKENS_STEP: usize = 8;
/// A wave has to leave at most this share of the squared error of a straight line. Chance doesn't achieve that.
const ERROR_LEFT_MAX: f64 = 0.35;

/// The times to the first token of prompts whose first `context` tokens were cached.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct ChunkTimes {
    /// Cached tokens of each prompt.
    pub context: u32,
    /// Seconds for each of [`CHUNK_TOKENS`], in each complete round.
    pub rounds: Vec<[f64; CHUNK_TOKENS.len()]>,
}

impl ChunkTimes {
    /// The wave that explains the times, given the cost of attention in `timing`; 0 if none does, and `None` without times.
    #[must_use]
    pub fn wave_tokens(&self, timing: &Timing) -> Option<u32> {
        let medians = self.medians()?;
        let error = |wave| self.squared_error(&medians, timing, wave);
        let best = WAVE_TOKENS
            .step_by(WAVE_TOKENS_STEP)
            .min_by(|a, b| error(*a).total_cmp(&error(*b)))?;
        Some(if error(best) < ERROR_LEFT_MAX * error(0) {
            best
        } else {
            0
        })
    }

    fn medians(&self) -> Option<Vec<f64>> {
        let median = |at: usize| {
            let mut times: Vec<f64> = self.rounds.iter().map(|round| round[at]).collect();
            times.sort_by(f64::total_cmp);
            times.get(times.len() / 2).copied()
        };
        (0..CHUNK_TOKENS.len()).map(median).collect()
    }

    /// How far the times are from a straight line, after the empty parts of this wave are subtracted. The line is fitted anew, because
    /// the server's time for the cached context is unknown.
    fn squared_error(&self, times: &[f64], timing: &Timing, attention_wave_tokens: u32) -> f64 {
        let timing = Timing {
            attention_wave_tokens,
            ..*timing
        };
        let rest_s = |(tokens, seconds): (&u32, &f64)| {
            let (context, tokens) = (self.context.into(), (*tokens).into());
            let mut chunks = Chunks::default();
            chunks.add(&timing, context, tokens);
            seconds - timing.prefill_s(context, tokens) - chunks.correction_s(&timing)
        };
        let rests = centred(CHUNK_TOKENS.iter().zip(times).map(rest_s).collect());
        let tokens = centred(CHUNK_TOKENS.map(f64::from).to_vec());
        let dot = |a: &[f64], b: &[f64]| a.iter().zip(b).map(|(a, b)| a * b).sum::<f64>();
        dot(&rests, &rests) - dot(&rests, &tokens).powi(2) / dot(&tokens, &tokens)
    }
}

fn centred(values: Vec<f64>) -> Vec<f64> {
    let mean = values.iter().sum::<f64>() / values.len() as f64;
    values.into_iter().map(|value| value - mean).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use cairn_fleet::engine_model::Profile;

    /// Times vary by up to 2 ms, and every seventh is disturbed.
    fn measure(timing: &Timing) -> ChunkTimes {
        let (context, mut count) = (61_440, 0);
        let mut time_s = |tokens: u32| {
            count += 1;
            let mut chunks = Chunks::default();
            chunks.add(timing, context, tokens.into());
            let noise_s = f64::from(count * 7 % 11) * 4e-4 + if count % 7 == 0 { 0.3 } else { 0.0 };
            0.15 + timing.prefill_s(context, tokens.into()) + chunks.correction_s(timing) + noise_s
        };
        ChunkTimes {
            context: context as u32,
            rounds: (0..3).map(|_| CHUNK_TOKENS.map(&mut time_s)).collect(),
        }
    }

    #[test]
    fn wave_of_each_profile_is_found() {
        for Profile { name, timing, .. } in Profile::all() {
            // The fit of whole prompts knows nothing of the overlap, and errs a little.
            let fitted = Timing {
                prefill_pair_s: 1.05 * timing.prefill_pair_s,
                prefill_overlap_s: 0.0,
                ..*timing
            };
            let found = measure(timing).wave_tokens(&fitted).unwrap();
            let known = timing.attention_wave_tokens;
            assert!(found.abs_diff(known) <= known / 16, "{name}: {found}");
        }
    }

    #[test]
    fn no_complete_round_gives_no_wave() {
        assert_eq!(ChunkTimes::default().wave_tokens(&Timing::default()), None);
    }
}
