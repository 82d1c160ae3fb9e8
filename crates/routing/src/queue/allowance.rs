//! How much harm a request may do to the targets of running responses. Those gain slack or end while it waits (ADR 26).

use super::entry::Entry;
use super::fit::{Ask, LOOKAHEAD, Part};
use super::view::Worker;
use crate::model::speeds::time_us;
use crate::{Claim, Micros, ONE_MISS};

/// The expected misses that a request may cause when it arrives, and just before its time is up.
const AT_FIRST: f64 = 0.01;
const AT_LAST: f64 = 0.2;
/// It waits for at most this multiple of its prefill time. The slack that it needs is proportional to that.
const PREFILLS_MAX: u64 = 8;
/// It plans to have its first token within this share of its target.
const TARGET_SHARE: f64 = 0.85;
/// Stands in for the target of a request that has none for its first token.
const UNNAMED_TARGET: Micros = Micros::from_ms(10_000);
/// Traffic without targets may take this share of the time between an empty step and the target for each token.
const BACKGROUND_SHARE: f64 = 0.5;
/// For this long after a request with a target for each token, more of them are expected.
const EXPECTED_FOR: Micros = Micros::from_ms(60_000);

/// The highest class that has lately had a target for each token.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Protected {
    class: i32,
    token: Micros,
    until: Micros,
}

impl Protected {
    pub(super) fn on_sent(&mut self, now: Micros, claim: &Claim) {
        if let Some(token) = claim
            .token_target
            .filter(|_| claim.class >= self.class || now >= self.until)
        {
            (self.class, self.token, self.until) = (claim.class, token, now.plus(EXPECTED_FOR));
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Allowance {
    misses: u32,
    /// The target for which it has to leave room in each step, also while no response has one.
    token: Option<Micros>,
}

impl Allowance {
    /// `None` once the request can't wait any longer. Short prompts don't wait: that would multiply their time for little gain.
    pub(super) fn of(now: Micros, entry: &Entry, protected: Protected) -> Option<Self> {
        let (claim, prefill_us) = (&entry.claim, entry.size.prefill_us);
        let protected = Some(protected).filter(|protected| now < protected.until);
        if claim.target.or(claim.token_target).is_none() && claim.class < protected.map_or(0, |p| p.class) {
            let token = protected.map(|protected| protected.token);
            return Some(Self { misses: 0, token });
        }
        let limit = claim.target.into_iter().chain(claim.deadline).min();
        let planned_us = (TARGET_SHARE * limit.unwrap_or(UNNAMED_TARGET).0 as f64) as u64;
        let spare_us = planned_us
            .saturating_sub(prefill_us + LOOKAHEAD.0)
            .min(PREFILLS_MAX * prefill_us);
        let waited_us = now.since(entry.arrived).0;
        let misses = AT_FIRST + (AT_LAST - AT_FIRST) * waited_us as f64 / spare_us.max(1) as f64;
        (waited_us < spare_us && entry.size.is_long()).then_some(Self {
            misses: (misses * f64::from(ONE_MISS)) as u32,
            token: None,
        })
    }

    pub(super) fn is_exceeded(self, ask: &Ask, worker: &Worker<'_>) -> bool {
        let (load, speeds) = (&worker.load, worker.speeds);
        let fills_steps = |token: Micros| {
            let context = [load.own, load.others].map(|all| all.context_tokens + all.coming_tokens);
            let batch_us = speeds.batch_us(load.in_flight().into(), (context[0] + context[1]) as f64);
            let room_us = token.0.saturating_sub(speeds.step_us.into());
            room_us > 0 && batch_us > BACKGROUND_SHARE * room_us as f64
        };
        let work = if ask.part == Part::Response { 0 } else { ask.size.work };
        worker.harm.of_pause(time_us(work, speeds.prefill_ns_per_token)) > self.misses
            || self.token.is_some_and(fills_steps)
    }
}
