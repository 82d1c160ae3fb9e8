//! The latest load report of each worker, next to the requests that all routers had there when the report arrived.

use cairn_index::{ByWorker, WorkerId};
use cairn_routing::{Load, LoadReport};
use parking_lot::Mutex;

/// A load report with the reservations at that time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub report: LoadReport,
    /// Reservations of all routers. Each choice of each prompt counts as one, as in the report.
    pub reserved: u32,
}

/// The readings that haven't been taken yet.
#[derive(Default)]
pub(crate) struct Readings(Mutex<ByWorker<Reading>>);

impl Readings {
    pub(super) fn note(&self, worker: WorkerId, report: LoadReport, load: &Load) {
        let reserved = load.own.requests.saturating_add(load.others.requests);
        self.0.lock().insert(worker, Reading { report, reserved });
    }

    pub(crate) fn take(&self) -> ByWorker<Reading> {
        std::mem::take(&mut self.0.lock())
    }
}
