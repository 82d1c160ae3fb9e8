//! Detects an enabled feature that always fails. Clients don't notice, because requests continue without the feature.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Number of consecutive failures from which a feature counts as failing.
const FAILURES_MIN: u64 = 3;

/// The cause may have been corrected if a feature wasn't needed for this long.
const REMEMBERED_FOR: Duration = Duration::from_secs(3_600);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Feature {
    Continuation,
    HandOver,
    Transfer,
}

/// The failures of each feature since the last success, and the time of the last failure.
#[derive(Clone, Default)]
pub(crate) struct Features(Arc<Mutex<BTreeMap<Feature, (u64, Instant)>>>);

impl Features {
    pub(crate) fn count(&self, feature: Feature, has_worked: bool) {
        let mut all = self.0.lock();
        let before = all.remove(&feature).map_or(0, |(failures, _)| failures);
        all.extend((!has_worked).then(|| (feature, (before + 1, Instant::now()))));
    }

    /// The features that always fail, with failure counts.
    pub(crate) fn failing(&self) -> Vec<(Feature, u64)> {
        let all = self.0.lock();
        let failing = all
            .iter()
            .filter(|(_, (failures, at))| *failures >= FAILURES_MIN && at.elapsed() < REMEMBERED_FOR);
        failing.map(|(feature, (failures, _))| (*feature, *failures)).collect()
    }
}
