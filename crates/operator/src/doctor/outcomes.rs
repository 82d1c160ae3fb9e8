//! The routers' findings from requests: stalled, slow and failing engines, wrong predictions, pools without engines.

use std::collections::HashSet;

use cairn_checks::{Check, Severity};
use cairn_proto::v1::Finding;

use super::finding::Findings;
use super::fleet::Fleet;

/// Adds the findings of the routers that were read, and the findings that the index has from other routers.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    let own = fleet
        .routers
        .iter()
        .filter_map(|router| router.status["findings"].as_array());
    let own = own.flatten().map(|found| {
        let text = |key: &str| found[key].as_str().unwrap_or_default().to_owned();
        Finding {
            check: text("check"),
            severity: text("severity"),
            pool: text("pool"),
            worker: text("worker"),
            problem: text("problem"),
            change: text("change"),
            router: text("router"),
        }
    });
    let mut seen = HashSet::new();
    for found in own.chain(fleet.index.iter().flat_map(|index| index.findings.iter().cloned())) {
        if seen.insert(found.subject().map(str::to_owned)) {
            findings.add_of_router(found);
        }
    }
    let has_workers = |status: &serde_json::Value| status["workers"].as_array().is_some_and(|all| !all.is_empty());
    let is_empty = fleet.index.iter().all(|index| index.workers.is_empty())
        && fleet.routers.iter().all(|router| !has_workers(&router.status));
    let was_read = fleet.index.is_some() || !fleet.routers.is_empty();
    if was_read && is_empty && !seen.iter().any(|[_, _, check, ..]| check == Check::NoEngine.name()) {
        let change = "start an engine, and check that its agent runs and can reach the index";
        findings.add(
            Severity::Error,
            Check::NoEngine,
            "the fleet",
            "there is no engine, so all requests fail",
            change,
        );
    }
}
