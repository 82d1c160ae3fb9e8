//! Findings about `InferenceObjective`s whose priority doesn't reach the requests.

use std::time::Instant;

use cairn_checks::Check;
use cairn_checks::thresholds::UNKNOWN_OBJECTIVE_REPORTED_FOR;
use parking_lot::Mutex;

use super::list::{Findings, WARNING};

/// Number of characters that are kept of an objective's name. Clients choose the name.
const NAME_CHARS_MAX: usize = 64;

/// The faults that the endpoint picker has noticed.
#[derive(Default)]
pub(crate) struct ObjectiveFaults {
    read: Mutex<ReadFaults>,
    /// The latest unknown objective that a request named, and when.
    unknown: Mutex<Option<(String, Instant)>>,
}

/// The faults in one round of reads from Kubernetes.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct ReadFaults {
    /// Why a read failed.
    pub error: Option<String>,
    /// An objective, as `NAMESPACE/NAME`, that names pools in no known field.
    pub without_pool: Option<String>,
}

impl ObjectiveFaults {
    /// Replaces the faults of the previous read, and forgets an unknown objective that `is_known` now.
    pub(crate) fn note_read(&self, faults: ReadFaults, is_known: impl Fn(&str) -> bool) {
        *self.read.lock() = faults;
        self.unknown.lock().take_if(|(name, _)| is_known(name));
    }

    pub(crate) fn note_unknown(&self, name: &str, now: Instant) {
        *self.unknown.lock() = Some((name.chars().take(NAME_CHARS_MAX).collect(), now));
    }

    pub(super) fn check(&self, now: Instant, findings: &mut Findings) {
        let ReadFaults { error, without_pool } = self.read.lock().clone();
        if let Some(error) = error {
            findings.add(
                WARNING,
                Check::ObjectivesUnreadable,
                format!("the priorities of InferenceObjectives may be missing or outdated: {error}"),
                "let the router reach the Kubernetes API, and allow its service account to list inferenceobjectives and get inferencepools",
            );
        }
        if let Some(name) = without_pool {
            findings.add(
                WARNING,
                Check::ObjectivesUnreadable,
                format!(
                    "the InferenceObjective {name} has no poolRefs, poolSelector or poolRef, so the router ignores it"
                ),
                "name its pool in one of these fields",
            );
        }
        let unknown = self.unknown.lock().clone();
        if let Some((name, _)) =
            unknown.filter(|(_, at)| now.saturating_duration_since(*at) < UNKNOWN_OBJECTIVE_REPORTED_FOR)
        {
            findings.add(
                WARNING,
                Check::ObjectiveUnknown,
                format!("requests name the unknown objective {name:?}, which counts as priority 0"),
                "create that InferenceObjective for a pool in picker.inference_pools, or add the name to queue.classes",
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_objective_is_reported_until_known_or_unused() {
        let (faults, now) = (ObjectiveFaults::default(), Instant::now());
        let count = |at| {
            let mut findings = Findings::default();
            faults.check(at, &mut findings);
            findings.all.len()
        };
        faults.note_unknown("chat", now);
        faults.note_read(ReadFaults::default(), |name| name == "batch");
        assert_eq!((count(now), count(now + UNKNOWN_OBJECTIVE_REPORTED_FOR)), (1, 0));
        faults.note_read(ReadFaults::default(), |name| name == "chat");
        assert_eq!(count(now), 0);
    }
}
