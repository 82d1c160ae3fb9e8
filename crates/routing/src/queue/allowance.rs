//! How much harm a request may do to the targets of responses of its own class. Those gain slack or end while it waits (ADR 26).

use super::entry::Entry;
use super::fit::LOOKAHEAD;
use crate::{Micros, ONE_MISS};

/// The expected misses that a request may cause when it arrives, and just before its time is up.
const AT_FIRST: f64 = 0.01;
const AT_LAST: f64 = 0.2;
/// It waits for at most this multiple of its prefill time. The slack that it needs is proportional to that.
const PREFILLS_MAX: u64 = 8;
/// It plans to have its first token within this share of its target.
const TARGET_SHARE: f64 = 0.85;
/// Stands in for the target of a request that has none for its first token.
const UNNAMED_TARGET: Micros = Micros::from_ms(10_000);

/// Any harm is allowed.
pub(super) const UNLIMITED: u32 = u32::MAX;

/// The misses that a request may cause, in units of 1/[`ONE_MISS`]. Short prompts don't wait: that would multiply their time for
/// little gain.
pub(super) fn allowance(now: Micros, entry: &Entry) -> u32 {
    let (claim, prefill_us) = (&entry.claim, entry.size.prefill_us);
    let limit = claim.target.into_iter().chain(claim.deadline).min();
    let planned_us = (TARGET_SHARE * limit.unwrap_or(UNNAMED_TARGET).0 as f64) as u64;
    let spare_us = planned_us
        .saturating_sub(prefill_us + LOOKAHEAD.0)
        .min(PREFILLS_MAX * prefill_us);
    let waited_us = now.since(entry.arrived).0;
    if waited_us >= spare_us || !entry.size.is_long {
        return UNLIMITED;
    }
    let misses = AT_FIRST + (AT_LAST - AT_FIRST) * waited_us as f64 / spare_us as f64;
    (misses * f64::from(ONE_MISS)) as u32
}
