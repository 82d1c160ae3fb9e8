//! An engine's load report, and the reported load that belongs to no reservation.

use std::collections::VecDeque;

use super::REQUESTS_MAX;
use crate::Micros;

/// Age at which a report is ignored. Agents read their engines at least once per second.
pub const REPORT_TTL: Micros = Micros::from_ms(3_000);

/// Possible error of a report's time. Reservations within this margin may explain the reported requests.
const READ_TIME_TOLERANCE: Micros = Micros::from_ms(100);

/// Number of changes of this router's request count that are kept to compare with late reports.
const MAX_HISTORY: usize = 64;

/// Usage of the KV cache from which engines stop admitting requests, and soon preempt some.
const MEMORY_FULL: f32 = 0.95;

/// Load that an engine reports.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct LoadReport {
    /// Running requests.
    pub running: u32,
    /// Waiting requests.
    pub waiting: u32,
    /// Used part of the KV cache, 0 to 1.
    pub kv_usage: f32,
    /// Time since the engine was read.
    pub age: Micros,
    /// Tokens generated since the engine started, if it counts them after each step.
    pub generated_tokens: Option<u64>,
}

impl LoadReport {
    /// Whether two more requests of the current mean size wouldn't fit into the KV cache.
    pub(crate) fn lacks_memory(&self) -> bool {
        let running = self.running.max(1) as f32;
        self.kv_usage * (running + 2.0) >= MEMORY_FULL * running
    }
}

/// The part of a report that belongs to no reservation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Unexplained {
    pub(super) read_at: Micros,
    pub(super) running: u32,
    pub(super) waiting: u32,
    pub(super) kv_usage: u32,
    /// The number of running requests, if other requests were waiting.
    pub(super) limit: Option<u32>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Reported {
    last: Option<Unexplained>,
    /// The running requests and the KV cache usage of that report.
    batch: (u32, f32),
    /// Times at which this router's request count changed, with the new count, oldest first.
    history: VecDeque<(Micros, u32)>,
}

impl Reported {
    /// Records this router's request count.
    pub(super) fn on_in_flight(&mut self, now: Micros, requests: u32) {
        match self.history.back_mut() {
            Some((at, count)) if *at == now => *count = (*count).max(requests),
            _ => {
                if self.history.len() == MAX_HISTORY {
                    self.history.pop_front();
                }
                self.history.push_back((now, requests));
            }
        }
    }

    /// Applies a report. Subtracts the reservations of all routers that existed around the time of the report.
    pub(super) fn update(&mut self, now: Micros, report: &LoadReport, others: u32) {
        let read_at = Micros(now.0.saturating_sub(report.age.0));
        if self.last.is_some_and(|last| last.read_at > read_at) {
            return;
        }

        let from = Micros(read_at.0.saturating_sub(READ_TIME_TOLERANCE.0));
        let to = read_at.plus(READ_TIME_TOLERANCE);
        let mut before = self.history.front().map_or(0, |&(_, count)| count);
        let mut own = 0;
        for &(at, count) in &self.history {
            if at <= from {
                before = count;
            } else if at <= to {
                own = own.max(count);
            }
        }
        let explained = own.max(before).saturating_add(others);
        // Attribute reservations to running requests first, which are older and so have known reservations.
        let reported_running = report.running.min(REQUESTS_MAX);
        let reported_waiting = report.waiting.min(REQUESTS_MAX);
        let running = reported_running.saturating_sub(explained);
        let left = explained.saturating_sub(reported_running);
        let usage = if report.kv_usage.is_finite() {
            report.kv_usage.clamp(0.0, 1.0)
        } else {
            0.0
        };
        self.last = Some(Unexplained {
            read_at,
            running,
            waiting: reported_waiting.saturating_sub(left),
            kv_usage: (usage * 1024.0) as u32,
            limit: (reported_waiting > 0).then_some(reported_running.max(1)),
        });
    }

    /// Whether a response has begun or ended since the previous call. If a waiting request takes its slot, only the usage shows that.
    pub(super) fn shows_turnover(&mut self, report: &LoadReport) -> bool {
        let (running, kv_usage) = std::mem::replace(&mut self.batch, (report.running, report.kv_usage));
        report.running != running || report.kv_usage < kv_usage
    }

    /// The last report, unless expired.
    pub(super) fn fresh(&self, now: Micros) -> Option<Unexplained> {
        self.last.filter(|last| now.since(last.read_at) <= REPORT_TTL)
    }
}
