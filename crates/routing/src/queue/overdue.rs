//! The share of the engines' time with which overdue requests go first.

use super::entry::TIME_MAX_US;
use super::fit::Contention;
use crate::Micros;
use crate::claim::OVERDUE_PARTS;

#[derive(Debug, Default)]
pub(super) struct OverdueShare {
    /// When the last overdue request was dispatched, and the engine time that must pass before the next.
    taken: Micros,
    price_us: u64,
    /// Engine time of this router's requests that have ended since then.
    paid_us: u64,
}

impl OverdueShare {
    /// Whether the next overdue request may go first. Elapsed time counts too, because all competing requests may come
    /// through other routers.
    pub(super) fn is_available(&self, now: Micros, contention: &Contention<'_>) -> bool {
        let passed_us = now.since(self.taken).0.saturating_mul(contention.workers) / (1 + contention.other_routers);
        self.paid_us.max(passed_us) >= self.price_us
    }

    /// Records the dispatch of an overdue request with an estimated `engine_us`.
    pub(super) fn on_taken(&mut self, now: Micros, engine_us: u64) {
        (self.taken, self.price_us, self.paid_us) = (now, OVERDUE_PARTS * engine_us, 0);
    }

    /// Credits the engine time of a finished request that was dispatched in order. The estimate would overpay if the
    /// client disconnected early.
    pub(super) fn on_ended(&mut self, used_us: u64) {
        self.paid_us = self.paid_us.saturating_add(used_us);
    }

    /// Replaces the estimate of a finished overdue request with the engine time used.
    pub(super) fn on_overdue_ended(&mut self, now: Micros, expected_us: u64, used_us: u64) {
        self.on_ended(used_us.min(expected_us));
        if used_us > expected_us {
            let owed_us = self.price_us.saturating_sub(self.paid_us);
            (self.taken, self.paid_us) = (now, 0);
            self.price_us = owed_us.saturating_add((OVERDUE_PARTS - 1) * (used_us - expected_us).min(TIME_MAX_US));
        } else {
            self.price_us = self.price_us.saturating_sub(OVERDUE_PARTS * (expected_us - used_us));
        }
    }
}
