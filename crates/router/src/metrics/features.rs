//! Detects an enabled feature that always fails. Clients don't notice, because requests continue without the feature.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use cairn_checks::thresholds::{FEATURE_FAILURES_MIN, FEATURE_FAILURES_REPORTED_FOR};
use parking_lot::Mutex;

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
        let failing = all.iter().filter(|(_, (failures, at))| {
            *failures >= FEATURE_FAILURES_MIN && at.elapsed() < FEATURE_FAILURES_REPORTED_FOR
        });
        failing.map(|(feature, (failures, _))| (*feature, *failures)).collect()
    }
}
