//! Collects findings.

use cairn_proto::v1::Finding;

pub(super) const ERROR: &str = "error";
pub(super) const WARNING: &str = "warning";
pub(super) const NOTE: &str = "note";

/// The findings so far, and the place that is being looked at.
#[derive(Default)]
pub(super) struct Findings {
    pub(super) all: Vec<Finding>,
    pub(super) pool: String,
    pub(super) worker: String,
}

impl Findings {
    pub(super) fn add(&mut self, severity: &str, check: &str, problem: impl Into<String>, change: &str) {
        self.all.push(Finding {
            check: check.into(),
            severity: severity.into(),
            pool: self.pool.clone(),
            worker: self.worker.clone(),
            // The text may quote an engine.
            problem: problem.into().chars().filter(|c| !c.is_control()).take(400).collect(),
            change: change.into(),
        });
    }
}
