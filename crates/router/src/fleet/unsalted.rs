//! The paths at which an engine was recently left out, because it could have loaded the KV blocks of other weights.

use std::collections::BTreeMap;
use std::time::Instant;

use cairn_checks::thresholds::IGNORED_SALT_REPORTED_FOR;
use cairn_facts::KvPath;
use parking_lot::Mutex;

/// When that last happened at each path.
#[derive(Default)]
pub(crate) struct Unsalted(Mutex<BTreeMap<KvPath, Instant>>);

impl Unsalted {
    pub(super) fn note(&self, path: KvPath) {
        self.0.lock().insert(path, Instant::now());
    }

    /// The paths that are still reported.
    pub(crate) fn recent(&self, now: Instant) -> Vec<KvPath> {
        let noted = self.0.lock();
        let recent = noted
            .iter()
            .filter(|(_, at)| now.duration_since(**at) < IGNORED_SALT_REPORTED_FOR);
        recent.map(|(path, _)| *path).collect()
    }
}
