//! Wrong settings with which roles run all the same.

use cairn_checks::{Check, Severity};
use cairn_router::finding_of;
use cairn_telemetry::ConfigWarning;
use serde::Deserialize;

use super::finding::Findings;
use super::fleet::Fleet;

/// Repeats the warnings of all roles.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    let mut add = |place: &str, warning: ConfigWarning| {
        let severity = if warning.costly {
            Severity::Warning
        } else {
            Severity::Note
        };
        let problem = format!("{}: {}", warning.setting, warning.problem);
        findings.add(severity, Check::Configuration, place, problem, warning.remedy);
    };
    for member in fleet.index.iter().flat_map(|index| &index.members) {
        for sent in &member.config_warnings {
            let warning = ConfigWarning {
                costly: sent.costly,
                ..ConfigWarning::new(&sent.setting, &sent.problem, &sent.remedy)
            };
            add(&format!("index node {} ({})", member.id, member.address), warning);
        }
    }
    for router in &fleet.routers {
        // Routers report some warnings as findings too.
        for warning in router
            .status
            .config_warnings
            .iter()
            .filter(|warning| finding_of(warning).is_none())
        {
            add(&router.url, warning.clone());
        }
    }
    let services = fleet.agents.iter().chain(&fleet.tiers);
    let services = services.map(|service| (&service.url, &service.status["config_warnings"]));
    let engines = fleet
        .engines
        .iter()
        .map(|engine| (&engine.name, &engine.inspection.config_warnings));
    for (place, warnings) in services.chain(engines) {
        for warning in Vec::deserialize(warnings).unwrap_or_default() {
            add(place, warning);
        }
    }
    // The warnings of this process, which would otherwise be printed a second time at exit.
    for warning in ConfigWarning::all() {
        ConfigWarning::withdraw(&warning.setting);
        add("the file of --config", warning);
    }
}
