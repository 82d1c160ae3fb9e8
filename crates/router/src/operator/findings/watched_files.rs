//! The finding about saved changes of the router's configuration that aren't in effect.

use cairn_telemetry::ConfigWarning;

use super::list::{Findings, WARNING};
use crate::config::SAVED_FILE;

/// The process watches the file. As a finding, the warning also reaches the index, the console and the alerts.
pub(super) fn check(router: &str, findings: &mut Findings) {
    for warning in ConfigWarning::all()
        .iter()
        .filter(|warning| warning.setting == SAVED_FILE)
    {
        let problem = format!("{router}: {}", warning.problem);
        findings.add(WARNING, "unapplied_change", problem, &warning.remedy);
    }
}
