//! The prompt chunks of one step, whose time isn't proportional to their tokens.
//!
//! An attention kernel gives each of the GPU's multiprocessors a tile of queries of one head. All tiles of a chunk read the same context,
//! and so take the same time. The GPU therefore works in waves, and a wave that is half empty takes as long as a full one. That is known as
//! wave quantization.
//!
//! The other layers read their weights while they compute. So a chunk's first tokens add less to a step than the later ones.

use super::constants::ATTENTION_SPLIT_MARGIN;
use super::timing::Timing;

/// The prompt chunks of one rank in one step.
#[derive(Clone, Copy, Debug, Default)]
pub struct Chunks {
    tokens: f64,
    /// Pairs of a token and an earlier token of its prompt.
    pairs: f64,
    /// The most pairs that one chunk counts as, with the empty part of its last wave.
    slowest_pairs: f64,
}

impl Chunks {
    /// Adds a chunk of `tokens` tokens that follow `context` tokens.
    pub fn add(&mut self, timing: &Timing, context: u64, tokens: u64) {
        let (context, tokens) = (context as f64, tokens as f64);
        let pairs = tokens * (context + tokens / 2.0);
        let empty_tokens = in_whole_waves(tokens, timing.attention_wave_tokens) - tokens;
        self.tokens += tokens;
        self.pairs += pairs;
        self.slowest_pairs = self.slowest_pairs.max(pairs + empty_tokens * context);
    }

    /// Seconds by which the chunks take longer than the sum of their [`Timing::prefill_s`]; negative if they take less.
    #[must_use]
    pub fn correction_s(&self, timing: &Timing) -> f64 {
        // The chunks share one kernel, so the others fill the empty places of the slowest.
        let empty_s = timing.prefill_pair_s * (self.slowest_pairs - self.pairs).max(0.0);
        let compute_s = timing.prefill_token_s * self.tokens;
        let overlap_s = timing.prefill_overlap_s;
        if compute_s <= 0.0 || overlap_s <= 0.0 {
            return empty_s;
        }
        empty_s - overlap_s * compute_s / (overlap_s + compute_s)
    }
}

/// The tokens whose attention takes as long as that of a chunk of `tokens`.
///
/// FlashAttention 3 splits the context of a chunk that would leave much of the first wave empty. That multiplies the tiles, and shortens
/// each wave. If the tiles then just exceed a wave, the chunk takes almost twice as long.
fn in_whole_waves(tokens: f64, wave_tokens: u32) -> f64 {
    if wave_tokens == 0 || tokens == 0.0 {
        return tokens;
    }
    let wave = f64::from(wave_tokens);
    let splits = (wave / (ATTENTION_SPLIT_MARGIN * tokens)).ceil();
    (splits * tokens / wave).ceil() * wave / splits
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAVES: Timing = Timing {
        prefill_pair_s: 1.0,
        attention_wave_tokens: 1_056,
        ..Timing::PLAIN
    };

    fn correction_s(timing: &Timing, all: &[(u64, u64)]) -> f64 {
        let mut chunks = Chunks::default();
        for (context, tokens) in all {
            chunks.add(timing, *context, *tokens);
        }
        chunks.correction_s(timing)
    }

    /// Some steps with over 40,000 tokens of context in `tests/fixtures/gpu`, whose model has 16 heads.
    #[test]
    fn chunks_count_as_on_the_gpu() {
        for (tokens, measured) in [(144, 149), (284, 500), (381, 673), (1_436, 1_993), (2_030, 2_109)] {
            let counted = in_whole_waves(tokens.into(), 1_056);
            assert!((counted / f64::from(measured) - 1.0).abs() < 0.2, "{tokens}: {counted}");
        }
    }

    #[test]
    fn chunk_counts_as_one_to_two_times_its_tokens() {
        for tokens in (1..10_000).map(f64::from) {
            assert!(
                (tokens..=2.0 * tokens).contains(&in_whole_waves(tokens, 528)),
                "{tokens}"
            );
            assert_eq!(in_whole_waves(tokens, 0), tokens);
        }
    }

    #[test]
    fn other_chunks_fill_the_last_wave() {
        assert_eq!(correction_s(&WAVES, &[(1_000, 384)]), 320_000.0);
        assert_eq!(correction_s(&WAVES, &[(1_000, 384), (0, 200)]), 300_000.0);
        assert_eq!(correction_s(&WAVES, &[(1_000, 384), (1_000, 384)]), 0.0);
    }

    #[test]
    fn overlap_is_saved_once_in_a_step() {
        let timing = Timing {
            prefill_token_s: 1.0,
            prefill_overlap_s: 100.0,
            ..Timing::PLAIN
        };
        assert_eq!(correction_s(&timing, &[]), 0.0);
        assert_eq!(correction_s(&timing, &[(0, 100)]), -50.0);
        assert_eq!(correction_s(&timing, &[(0, 4_950), (0, 4_950)]), -99.0);
    }
}
