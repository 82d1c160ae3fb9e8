//! Findings: a fault, the affected places, and the remedy.

use cairn_checks::{Check, Severity};

/// A fault at one or several places.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    pub severity: Severity,
    /// Stable name of the fault, for scripts.
    pub check: String,
    /// A description of the fault.
    pub problem: String,
    /// The affected engines, nodes and routers.
    pub places: Vec<String>,
    /// The flag, key or command that corrects the fault.
    pub change: String,
}

/// All findings so far. Equal faults at several places are one finding.
#[derive(Default)]
pub struct Findings(Vec<Finding>);

impl Findings {
    /// Adds a fault at one place.
    pub fn add(
        &mut self,
        severity: Severity,
        check: Check,
        place: impl Into<String>,
        problem: impl Into<String>,
        change: impl Into<String>,
    ) {
        debug_assert!(check.severities().contains(&severity), "{check:?} as {severity:?}");
        self.merge(severity, check.name(), place, problem, change);
    }

    /// Adds a router's finding. A router of another release may have checks that this one doesn't know.
    pub fn add_of_router(&mut self, found: cairn_proto::v1::Finding) {
        let place = crate::inspect::status::place_of(&found);
        let mut named = [Severity::Error, Severity::Note].into_iter();
        let severity = named.find(|severity| severity.name() == found.severity);
        let severity = severity.unwrap_or(Severity::Warning);
        self.merge(severity, &found.check, place, found.problem, found.change);
    }

    fn merge(
        &mut self,
        severity: Severity,
        check: &str,
        place: impl Into<String>,
        problem: impl Into<String>,
        change: impl Into<String>,
    ) {
        let (place, problem, change) = (place.into(), problem.into(), change.into());
        let same = self
            .0
            .iter_mut()
            .find(|known| known.check == check && known.problem == problem && known.change == change);
        match same {
            Some(known) => {
                if !known.places.contains(&place) {
                    known.places.push(place);
                }
            }
            None => self.0.push(Finding {
                severity,
                check: check.to_owned(),
                problem,
                places: vec![place],
                change,
            }),
        }
    }

    /// Sorts by severity, worst first, and then by the number of places.
    pub fn sorted(mut self) -> Vec<Finding> {
        self.0
            .sort_by_key(|finding| (finding.severity, std::cmp::Reverse(finding.places.len())));
        self.0
    }
}
