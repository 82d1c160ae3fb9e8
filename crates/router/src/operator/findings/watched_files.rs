//! Findings about saved changes that aren't in effect, and about the lines of key files.

use cairn_checks::Check;
use cairn_telemetry::ConfigWarning;

use super::list::{Findings, WARNING};
use crate::config::finding_of;

/// Maximum number of findings. A broken template for all tenants would otherwise displace all other findings.
const FINDINGS_MAX: usize = 10;

/// The process watches the files. As a finding, a warning also reaches the index, the console and the alerts.
pub(super) fn check(findings: &mut Findings) {
    let warnings = ConfigWarning::all();
    let mut found = Vec::from_iter(
        warnings
            .iter()
            .filter_map(|warning| Some((finding_of(warning)?, warning))),
    );
    // Saved changes come first.
    found.sort_by_key(|(check, _)| *check != Check::UnappliedChange);
    for (check, warning) in found.into_iter().take(FINDINGS_MAX) {
        let problem = format!("{}: {}", warning.setting, warning.problem);
        findings.add(WARNING, check, problem, &warning.remedy);
    }
}
