//! Limits the SLO misses that a request may cause in the same priority class. While the request waits, running
//! responses gain slack or finish (ADR 26).

use super::entry::{Entry, Footprint};
use crate::load::concurrency::LOOKAHEAD;
use crate::{Claim, Micros, ONE_MISS};

/// The expected misses that a request may cause on arrival, and at the end of the wait for slack.
const AT_FIRST: f64 = 0.01;
const AT_LAST: f64 = 0.2;
/// The final allowance in a DP group, which runs several times as many responses that rarely all have slack at once.
const AT_LAST_IN_GROUP: f64 = 1.0;
/// Longest wait for slack, as a multiple of the prefill time. The needed slack is proportional to the prefill time.
const PREFILLS_MAX: u64 = 8;
/// Share of the TTFT SLO within which a waiting request aims for the first token.
const TARGET_SHARE: f64 = 0.85;
/// The assumed TTFT SLO of a request with neither a TTFT SLO nor a deadline.
const UNNAMED_TARGET: Micros = Micros::from_ms(10_000);

/// Any harm is allowed.
pub(super) const UNLIMITED: u32 = u32::MAX;

/// The longest time that a request of this size may wait for slack. Short prompts don't wait, because waiting would
/// multiply the TTFT for little gain. In a DP group, short prompts with a TTFT SLO do wait: a prefill there stalls many
/// more responses, and other ranks can stall the new response.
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
