//! The share of the engines' time with which overdue requests go first.

use super::entry::TIME_MAX_US;
use super::fit::Contest;
use crate::Micros;

/// They get one of so many parts.
const PARTS: u64 = 10;

#[derive(Debug, Default)]
pub(super) struct OverdueShare {
    /// When the last overdue request went, and the engine time that pays for it.
    taken: Micros,
    price_us: u64,
    /// Engine time of this router's requests since then.
    paid_us: u64,
}

impl OverdueShare {
    /// Whether the next overdue request may go first. The clock pays too, because the requests that keep this router's waiting may
    /// all come through other routers.
    pub(super) fn is_available(&self, now: Micros, contest: &Contest<'_>) -> bool {
        let passed_us = now.since(self.taken).0.saturating_mul(contest.workers) / (1 + contest.other_routers);
        self.paid_us.max(passed_us) >= self.price_us
    }

    /// A request goes to an engine, which is expected to spend this time on it.
    pub(super) fn on_sent(&mut self, now: Micros, is_overdue: bool, engine_us: u64) {
        if is_overdue {
            (self.taken, self.price_us, self.paid_us) = (now, PARTS * engine_us, 0);
        }
        self.paid_us = self.paid_us.saturating_add(engine_us);
    }

    /// An overdue request has used this much more time than expected.
    pub(super) fn on_excess(&mut self, now: Micros, excess_us: u64) {
        if excess_us > 0 {
            let owed_us = self.price_us.saturating_sub(self.paid_us);
            (self.taken, self.paid_us) = (now, 0);
            self.price_us = owed_us.saturating_add((PARTS - 1) * excess_us.min(TIME_MAX_US));
        }
    }
}
