//! The conclusion for a pool, and the next step.

use super::{PoolReport, Saving};
use crate::doubts::Doubts;
use crate::words::{amount, percent, range};

/// Smaller shares aren't worth a change.
const SHARE_MIN: f64 = 0.05;
/// Limits on how far doubts may widen a share. Above the first limit the verdict gives a range, and above the second no
/// figure.
const EXACT_WIDTH_MAX: f64 = 0.15;
const USEFUL_WIDTH_MAX: f64 = 0.8;
/// The verdict also gives a range that is wider than this for any reason, such as a very short survey.
const RANGE_WIDTH_MAX: f64 = 0.5;

const SIZE: &str = "to learn how many engines you need, put a Cairn router in front of them, record its traffic with \
                    `cairn record`, and run `cairn replay --advise` (docs/sizing.md).";
const REPEAT: &str = "Next: correct what this report names, and repeat the survey at a busy time.";

/// Returns the verdict and the next step. `has_counters` is whether the metrics of any worker were read.
pub(super) fn conclude(report: &PoolReport, doubts: &Doubts, has_counters: bool) -> (String, String) {
    let Some(routing) = &report.routing else {
        return (without_blocks(report, has_counters), REPEAT.into());
    };
    let (low, high) = doubts.widen(routing.share, routing.share);
    if high - low > USEFUL_WIDTH_MAX {
        return (
            "The survey saw too little to say what Cairn would save.".into(),
            REPEAT.into(),
        );
    }
    let in_time = |shares: &dyn Fn(f64) -> String| match report.prefill_share {
        Some(share) => format!(", which is {} of the engines' time", shares(share)),
        None => ". The engines don't report what share of their time that is".into(),
    };
    let is_wide = high - low > EXACT_WIDTH_MAX || routing.high - routing.low > RANGE_WIDTH_MAX;
    // Even a small doubt forbids the claim that there is nothing to save.
    if is_wide || (routing.share < SHARE_MIN && high.max(routing.high) >= 2.0 * SHARE_MIN) {
        let time = in_time(&|share| match routing.high * share {
            high @ ..0.01 => about(high),
            high => range(routing.low * share, high),
        });
        let verdict = format!(
            "Cairn's routing would save {} of the prefill{time}. The survey saw too little to be more exact.",
            range(routing.low, routing.high)
        );
        let lead = match doubts.is_lasting && doubts.notes.len() == 1 {
            true => "Next:".into(),
            false => format!("{REPEAT} Or,"),
        };
        return (verdict, format!("{lead} {SIZE}"));
    }
    let saved = |saving: &Saving| {
        format!(
            "{} of the prefill{}",
            about(saving.share),
            in_time(&|share| about(saving.share * share))
        )
    };
    let most = report.tiers.last().map_or(0.0, |tier| tier.saving.share);
    let is_enough = |share: f64| share >= routing.share + SHARE_MIN && share >= most - SHARE_MIN;
    let tier = report.tiers.iter().find(|tier| is_enough(tier.saving.share));
    let by_tier = match tier {
        Some(tier) => format!(
            "With a CPU tier or a store of {} times the GPU caches, Cairn would save {}.",
            tier.multiple,
            saved(&tier.saving)
        ),
        None if doubts.is_short => "The survey was too short to judge a tier.".into(),
        None => "A tier would add little.".into(),
    };
    let verdict = if doubts.is_alone {
        format!("The survey read only one worker, so it can't say what routing would save. {by_tier}")
    } else if routing.share >= SHARE_MIN {
        format!("Cairn's routing would save {}. {by_tier}", saved(routing))
    } else if tier.is_some() || doubts.is_short {
        format!("Cairn's routing alone would save next to no prefill. {by_tier}")
    } else {
        "Cairn would save next to no prefill here: the engines hardly compute anything twice.".into()
    };
    (verdict, format!("Next: {SIZE}"))
}

fn without_blocks(report: &PoolReport, has_counters: bool) -> String {
    let cause = match (report.unread_tokens, report.computed_tokens) {
        (0, 0) if has_counters => "The metrics that were read count no computed prompt.".into(),
        (0, 0) => "The engines gave neither KV events nor metrics.".into(),
        (0, _) => "The new part of each prompt was shorter than a block, or prefix caching is off.".into(),
        (unread, computed) => format!(
            "The engines computed {} prompt tokens, but the survey saw no block. Either prefix caching is off, or their KV events don't arrive.",
            amount(unread.saturating_add(computed))
        ),
    };
    format!("There is no result. {cause}")
}

fn about(share: f64) -> String {
    if share < 0.01 {
        "less than 1 %".into()
    } else {
        format!("about {}", percent(share))
    }
}
