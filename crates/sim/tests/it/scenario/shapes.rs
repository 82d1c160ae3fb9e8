//! The engines of large clusters in random worlds: ranks in lockstep, pipelines and speculation.
//!
//! Shapes have their own seeds and their own random numbers, so a change here leaves the worlds of other seeds as they are.

use std::ops::Range;

use cairn_fleet::engine_model::Timing;

use super::Dice;

/// The first seed whose engines have a shape.
const FIRST_SEED: u64 = 1_000_000;
/// The number of ordinary seeds for each seed with a shape.
const ONE_IN: u64 = 5;
const STREAM: u64 = 1 << 62;

/// The `seeds`, and one seed with a shape after every [`ONE_IN`] ordinary ones. So a search that ends early has tried both kinds.
pub fn with_shapes(seeds: Range<u64>) -> Vec<u64> {
    let first = seeds.start;
    let mut all = Vec::new();
    for (count, seed) in (1..).zip(seeds) {
        all.push(seed);
        if first < FIRST_SEED && count % ONE_IN == 0 {
            all.push(FIRST_SEED + first / ONE_IN + count / ONE_IN - 1);
        }
    }
    all
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Shape {
    pub ranks: u32,
    pub stages: u32,
    pub drafts: u32,
    pub accepted: f64,
    /// The experts' time for a token, relative to a rank's own time for a prompt token.
    pub experts: f64,
}

impl Shape {
    pub const PLAIN: Self = Self {
        ranks: 1,
        stages: 1,
        drafts: 0,
        accepted: 1.0,
        experts: 0.0,
    };

    /// Of four successive seeds, two have groups, one has pipelines, and one only speculates.
    pub fn draw(seed: u64) -> Self {
        if seed < FIRST_SEED {
            return Self::PLAIN;
        }
        let dice = &mut Dice::new(seed ^ STREAM);
        let size = dice.pick(&[2, 4]);
        let (ranks, stages) = [(size, 1), (1, size), (size, 1), (1, 1)][(seed % 4) as usize];
        let speculates = ranks * stages == 1 || dice.chance(0.5);
        let drafts = if speculates { dice.within(1..=3) } else { 0 };
        Self {
            ranks,
            stages,
            drafts,
            accepted: 1.0 + f64::from(drafts) * dice.within(0.4..0.8),
            experts: if ranks > 1 { dice.within(0.04..0.16) } else { 0.0 },
        }
    }

    /// The costs of an engine with this shape. A sequence with its drafts takes as much of a rank's own time as a plain one.
    pub fn apply(self, plain: Timing) -> Timing {
        Timing {
            ranks: self.ranks,
            stages: self.stages,
            drafts: self.drafts,
            accepted: self.accepted,
            expert_token_s: self.experts * plain.prefill_token_s,
            decode_sequence_s: plain.decode_sequence_s / f64::from(1 + self.drafts),
            ..plain
        }
    }
}

/// The time for which a prompt without a cached part occupies an idle engine, apart from the fixed time of its steps.
pub fn prefill_s(timing: &Timing, tokens: u32) -> f64 {
    timing.prefill_s(0, tokens.into()) + timing.expert_token_s * f64::from(tokens)
}
