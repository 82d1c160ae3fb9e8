//! Remembers that a router has told the index of its stop.
//!
//! `cairn apply` doesn't wait for such a router, so the keys on its disk may be revoked by its next start (INV-20). The index keeps
//! track of every other router, which may therefore start without the index.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

/// Name of the file in `data_dir`.
const FILE: &str = "left-cluster";
const TEXT: &str =
    "This router of Cairn has stopped in order. It admits its tenants only after it has reached the index.\n";

/// The record of an orderly stop.
pub(crate) struct Departure {
    path: PathBuf,
    /// Whether this run has left. Held while the file changes.
    has_left: Mutex<bool>,
}

impl Departure {
    pub(crate) fn new(data_dir: &str) -> Self {
        Self {
            path: Path::new(data_dir).join(FILE),
            has_left: Mutex::new(false),
        }
    }

    /// Records the stop. Only if that succeeds does the router tell the index that it needn't keep track of it.
    pub(crate) fn leave(&self) {
        let mut has_left = self.has_left.lock();
        match cairn_net::own_file::replace_durably(&self.path, &[TEXT.as_bytes()]) {
            Ok(()) => *has_left = true,
            Err(error) => tracing::warn!(%error, "can't record the stop, so `cairn apply` will name this router"),
        }
    }

    pub(crate) fn has_left(&self) -> bool {
        *self.has_left.lock()
    }

    /// Whether a run has left, and none has reached the index since.
    pub(crate) fn is_recorded(&self) -> bool {
        self.path.exists()
    }

    /// Lets the next run start without the index again.
    pub(crate) fn rejoin(&self) {
        let has_left = self.has_left.lock();
        if !*has_left
            && let Err(error) = std::fs::remove_file(&self.path)
            && error.kind() != ErrorKind::NotFound
        {
            tracing::warn!(%error, "can't remove the record of the last stop, so a restart will need the index");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_run_removes_the_record() {
        let dir = tempfile::tempdir().unwrap();
        let run = || Departure::new(dir.path().to_str().unwrap());
        let first = run();
        first.leave();
        first.rejoin();
        assert!(first.has_left() && run().is_recorded());

        run().rejoin();
        assert!(!run().is_recorded());
    }

    #[test]
    fn router_that_cannot_record_its_stop_has_not_left() {
        let dir = tempfile::tempdir().unwrap();
        let departure = Departure::new(dir.path().join("missing").to_str().unwrap());
        departure.leave();
        assert!(!departure.has_left());
    }
}
