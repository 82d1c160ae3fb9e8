//! Collects findings.

use cairn_checks::{Check, Severity};
use cairn_proto::v1::Finding;

pub(super) const ERROR: Severity = Severity::Error;
pub(super) const WARNING: Severity = Severity::Warning;
pub(super) const NOTE: Severity = Severity::Note;

/// The findings so far, and the place that is being looked at.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) all: Vec<Finding>,
    pub(super) pool: String,
    pub(super) worker: String,
}

impl Findings {
    pub(super) fn add(&mut self, severity: Severity, check: Check, problem: impl Into<String>, change: &str) {
        debug_assert!(check.severities().contains(&severity), "{check:?} as {severity:?}");
        self.all.push(Finding {
            check: check.name().into(),
            severity: severity.name().into(),
            pool: self.pool.clone(),
            worker: self.worker.clone(),
            // The text may quote an engine.
            problem: problem.into().chars().filter(|c| !c.is_control()).take(400).collect(),
            change: change.into(),
            router: String::new(),
        });
    }
}
