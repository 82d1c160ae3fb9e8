//! The lengths of a pool's responses, in tokens: the mean for costs, and the distribution for the risk of a missed TPOT
//! SLO.

use crate::average::MovingMean;

/// Lengths are counted in four bins for each doubling, up to 65,536 tokens.
const BINS: usize = 64;
/// The approximate number of recent responses in the distribution. The tail needs more samples than the mean.
const REMEMBERED: f32 = 1_000.0;

/// The length of a response in tokens.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Length {
    /// Tokens of the longest choice.
    pub longest: u32,
    /// Tokens of all choices together.
    pub total: u32,
}

#[derive(Clone, Debug)]
pub(crate) struct Lengths {
    ended: MovingMean<32>,
    /// Among responses with a token limit, the share that reached the limit.
    at_limit: MovingMean<32>,
    /// Mean expected output of the latest requests, in tokens.
    sent: MovingMean<32>,
    /// For each bin, the number of responses that have reached the bin's length.
    reached: [f32; BINS + 1],
}

impl Default for Lengths {
    /// Starts from a prior of four responses, of 16 to 4,096 tokens.
    fn default() -> Self {
        Self {
            ended: MovingMean::default(),
            at_limit: MovingMean::default(),
            sent: MovingMean::default(),
            reached: std::array::from_fn(|bin| ((48.0 - bin as f32) / 8.0).clamp(0.0, 4.0)),
        }
    }
}

/// The bin of a length, with a fraction. The bits of a float are linear between two powers of two.
fn bin_of(tokens: f64) -> f32 {
    ((tokens as f32).clamp(1.0, 65_535.0).to_bits() - 1f32.to_bits()) as f32 / (1 << 21) as f32
}

impl Lengths {
    /// Records the `mean` and the `longest` length of a finished response's choices. A `limit` of 0 means no limit.
    pub(crate) fn on_ended(&mut self, mean: u32, longest: u32, limit: u32) {
        self.ended.add(mean.into());
        if limit > 0 {
            self.at_limit.add((longest >= limit).into());
        }
        let own = bin_of(longest.into()) as usize;
        for (bin, reached) in self.reached.iter_mut().enumerate() {
            *reached += f32::from(bin <= own) - *reached / REMEMBERED;
        }
    }

    pub(crate) fn on_sent(&mut self, expected: u32) {
        self.sent.add(expected.into());
    }

    /// Mean length of the latest responses; `None` before the first one.
    pub(crate) fn usual(&self) -> Option<f64> {
        self.ended.get()
    }

    /// Mean length of the running responses. Finished responses are biased towards short lengths, or predate a change
    /// of the load.
    pub(crate) fn running(&self) -> Option<f64> {
        Some(self.usual()?.max(self.sent.get().unwrap_or(0.0)))
    }

    /// The expected length of a response with this `limit`, which is 0 if there is none. While responses run to their
    /// limits, a higher limit means a longer response, up to the caller's `guess`. The estimate thus rises before the
    /// first longer response ends.
    pub(crate) fn expected(&self, limit: u32, guess: u32) -> u32 {
        let Some(usual) = self.usual() else { return guess };
        if limit == 0 {
            return usual as u32;
        }
        let further = (f64::from(guess) - usual).max(0.0) * self.at_limit.get().unwrap_or(1.0);
        limit.min((usual + further) as u32)
    }

    /// The length that all but this `share` of the responses reach.
    pub(super) fn shortest(&self, share: f32) -> f64 {
        let bins = self
            .reached
            .partition_point(|reached| *reached >= (1.0 - share) * self.reached[0]);
        f32::from_bits(1f32.to_bits() + ((bins.saturating_sub(1) as u32) << 21)).into()
    }

    /// The number of responses longer than `tokens`, plus 0.5 so that no length is impossible.
    pub(super) fn longer_than(&self, tokens: f64) -> f64 {
        let at = bin_of(tokens);
        let from = self.reached[at as usize];
        let to = self.reached[at as usize + 1];
        f64::from(from + (to - from) * (at - at as usize as f32)) + 0.5
    }
}
