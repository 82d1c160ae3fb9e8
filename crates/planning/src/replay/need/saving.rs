//! The engines, GPUs and money that a choice saves.

use cairn_cli::output::counted;
use serde::Serialize;

use super::Need;
use crate::replay::cost::Costs;

/// A saving of at least one engine.
#[derive(Clone, Copy, PartialEq, Serialize)]
pub struct Saving {
    pub engines: u32,
    gpus: u64,
    monthly_cost: Option<f64>,
}

impl Saving {
    /// The saving against the need of another choice. For a range, the smaller saving counts.
    pub fn against_need(need: &Need, other: &Need, costs: &Costs) -> Option<Self> {
        let between = |own: Option<u32>, others: Option<u32>| {
            Self::between(
                (own?, need.gpus(own, costs)?),
                (others?, other.gpus(others, costs)?),
                costs,
            )
        };
        let low = between(need.engines(), other.engines())?;
        let high = match other.engines_high {
            Some(_) => between(need.engines_high, other.engines_high)?,
            None => need.engines_high.map(|_| low)?,
        };
        Some(if high.engines < low.engines { high } else { low })
    }

    /// Against the given fleet.
    pub fn against_fleet(need: &Need, costs: &Costs) -> Option<Self> {
        let (given, own) = (
            &need.choice.options,
            (need.engines_high?, need.gpus(need.engines_high, costs)?),
        );
        Self::between(own, (given.engines, costs.gpus(given)), costs)
    }

    /// Each fleet is given as the numbers of engines and GPUs.
    fn between(smaller: (u32, u64), larger: (u32, u64), costs: &Costs) -> Option<Self> {
        let gpus = larger.1.saturating_sub(smaller.1);
        (smaller.0 < larger.0).then(|| Self {
            engines: larger.0 - smaller.0,
            gpus,
            monthly_cost: costs.monthly(gpus as f64),
        })
    }

    /// Such as `12 GPUs, or $21,900 a month`.
    pub fn words(self, costs: &Costs) -> String {
        let least = if costs.knows_gpus() { "" } else { "at least " };
        let money = costs
            .money(self.gpus as f64)
            .map(|money| format!(", or {money} a month"));
        format!("{least}{}{}", counted(self.gpus, "GPU"), money.unwrap_or_default())
    }

    /// For a table: the money, or else the engines.
    pub fn short(self, costs: &Costs) -> String {
        costs
            .money(self.gpus as f64)
            .unwrap_or_else(|| counted(self.engines, "engine"))
    }
}
