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

/// The recent readings.
#[derive(Default)]
pub(crate) struct Readings {
    /// The readings that haven't been taken yet.
    new: Mutex<ByWorker<Reading>>,
    /// The readings that were taken last.
    taken: Mutex<ByWorker<Reading>>,
}

impl Readings {
    pub(super) fn note(&self, worker: WorkerId, report: LoadReport, load: &Load) {
        let reserved = load.own.requests.saturating_add(load.others.requests);
        self.new.lock().insert(worker, Reading { report, reserved });
    }

    pub(crate) fn take(&self) -> ByWorker<Reading> {
        let mut new = self.new.lock();
        self.taken.lock().clone_from(&new);
        std::mem::take(&mut new)
    }

    /// A worker's latest report, unless it has stopped reporting.
    pub(crate) fn latest(&self, worker: WorkerId) -> Option<LoadReport> {
        let new = self.new.lock().get(&worker).copied();
        let reading = new.or_else(|| self.taken.lock().get(&worker).copied());
        reading.map(|reading| reading.report)
    }
}
