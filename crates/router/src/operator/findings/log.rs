//! Logs when findings begin and end, so that an incident can be explained after the router has forgotten it.

use cairn_proto::{Step, StepKind};

/// Maximum number of workers that a line names.
const NAMES_MAX: usize = 5;

pub(super) fn write(step: &Step<'_>) {
    let (check, pool) = (&step.check, non_empty(&step.pool));
    let (findings, message) = match &step.kind {
        StepKind::Began(findings) => (findings, "a finding began"),
        StepKind::Spread(findings) => (findings, "a finding spread or changed its severity"),
        StepKind::Ended(lasted) => {
            let (lasted_s, ago_s) = (lasted.as_secs(), step.ago.as_secs());
            return tracing::info!(check, pool, lasted_s, ago_s, "a finding ended");
        }
    };
    let Some(first) = findings.first() else { return };
    let workers = findings.iter().filter_map(|finding| non_empty(&finding.worker));
    let workers = Vec::from_iter(workers.take(NAMES_MAX)).join(" ");
    tracing::info!(
        check,
        severity = first.severity,
        pool,
        count = findings.len(),
        workers = non_empty(&workers),
        problem = first.problem,
        "{message}"
    );
}

fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}
