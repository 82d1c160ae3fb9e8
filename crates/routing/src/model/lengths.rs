//! The lengths of a pool's responses, in tokens: their mean for costs, and their distribution for the risk of a missed TPOT SLO.

use crate::average::MovingMean;

/// Lengths are counted in four bins for each doubling, up to 65,536 tokens.
const BINS: usize = 64;
/// The approximate number of recent responses in the distribution. Its tail needs more of them than the mean.
const REMEMBERED: f32 = 1_000.0;

/// The length of a response in tokens.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Length {
    /// Of its longest choice.
    pub longest: u32,
    /// Of all choices together.
    pub total: u32,
}

#[derive(Clone, Debug)]
pub(crate) struct Lengths {
    ended: MovingMean<32>,
    /// The share of the responses with a limit that have reached it.
    at_limit: MovingMean<32>,
    /// What was expected of the latest requests.
    sent: MovingMean<32>,
    /// For each bin, the number of responses that have reached it.
    reached: [f32; BINS + 1],
}

impl Default for Lengths {
    /// The distribution begins like that of four responses, of 16 to 4,096 tokens.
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
    /// A response has ended. These are the `mean` and the `longest` length of its choices. `limit` is 0 if it had none.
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

    /// Mean length of the responses that run now. Those that have ended are the shorter ones, or from before a change of the load.
    pub(crate) fn running(&self) -> Option<f64> {
        Some(self.usual()?.max(self.sent.get().unwrap_or(0.0)))
    }

    /// The expected length of a response with this `limit`, which is 0 if there is none. While responses run to their limits, a higher
    /// limit means a longer response, up to the caller's `guess`. That counts before any such response has ended.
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

    /// How many responses were longer. One more is always possible.
    pub(super) fn longer_than(&self, tokens: f64) -> f64 {
        let at = bin_of(tokens);
        let (from, to) = (self.reached[at as usize], self.reached[at as usize + 1]);
        f64::from(from + (to - from) * (at - at as usize as f32)) + 0.5
    }
}
