//! The latest load report of each worker, next to the requests that all routers had there when it arrived.

use cairn_index::{ByWorker, WorkerId};
use cairn_routing::{Load, LoadReport};
use parking_lot::Mutex;

/// One report.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reading {
    pub report: LoadReport,
    /// Reservations of all routers. Each choice of each prompt counts as one, as in the report.
    pub reserved: u32,
}

/// The readings since they were last taken.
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
