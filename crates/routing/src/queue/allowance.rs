//! How much harm a request may do to the SLOs of responses of its own class. Those gain slack or end while it waits (ADR 26).

use super::entry::{Entry, Footprint};
use crate::load::concurrency::LOOKAHEAD;
use crate::{Claim, Micros, ONE_MISS};

/// The expected misses that a request may cause when it arrives, and just before its time is up.
const AT_FIRST: f64 = 0.01;
const AT_LAST: f64 = 0.2;
/// A group runs several times as many responses, and their slack rarely comes at the same time.
const AT_LAST_IN_GROUP: f64 = 1.0;
/// It waits for at most this multiple of its prefill time. The slack that it needs is proportional to that.
const PREFILLS_MAX: u64 = 8;
/// It plans to have its first token within this share of its SLO.
const TARGET_SHARE: f64 = 0.85;
/// Stands in for the SLO of a request that has none for its first token.
const UNNAMED_TARGET: Micros = Micros::from_ms(10_000);

/// Any harm is allowed.
pub(super) const UNLIMITED: u32 = u32::MAX;

/// For how long a request of this size may wait for slack. Short prompts don't wait: that would multiply their time for little gain.
/// In a group, those with a TTFT SLO do. They pause many more responses, and other ranks can pause their own.
pub(super) fn spare_time(claim: &Claim, size: Footprint) -> Micros {
    let limit = claim.ttft_slo.into_iter().chain(claim.deadline).min();
    let planned_us = (TARGET_SHARE * limit.unwrap_or(UNNAMED_TARGET).0 as f64) as u64;
    let spare_us = planned_us.saturating_sub(size.prefill_us + LOOKAHEAD.0);
    if size.stalls_group && claim.ttft_slo.is_some() {
        return Micros(spare_us);
    }
    Micros(if size.is_long {
        spare_us.min(PREFILLS_MAX * size.prefill_us)
    } else {
        0
    })
}

/// The misses that a request may cause now, in units of 1/[`ONE_MISS`].
pub(super) fn allowance(now: Micros, entry: &Entry) -> u32 {
    let waited = now.since(entry.arrived);
    if waited >= entry.spare_time {
        return UNLIMITED;
    }
    let at_last = if entry.size.stalls_group {
        AT_LAST_IN_GROUP
    } else {
        AT_LAST
    };
    let misses = AT_FIRST + (at_last - AT_FIRST) * waited.0 as f64 / entry.spare_time.0 as f64;
    (misses * f64::from(ONE_MISS)) as u32
}
