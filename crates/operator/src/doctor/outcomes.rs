//! The routers' findings from requests: stalled, slow and failing engines, wrong predictions, pools without engines.

use std::collections::HashSet;

use cairn_checks::{Check, Severity};
use cairn_proto::v1::Finding;

use super::finding::Findings;
use super::fleet::Fleet;

/// Adds the findings of the routers that were read, and the findings that the index has from other routers.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    let own = fleet.routers.iter().flat_map(|router| &router.status.findings);
    let own = own.cloned().map(Finding::from);
    let mut seen = HashSet::new();
    for found in own.chain(fleet.index.iter().flat_map(|index| index.findings.iter().cloned())) {
        if seen.insert(found.subject().map(str::to_owned)) {
            findings.add_of_router(found);
        }
    }
    let is_empty = fleet.index.iter().all(|index| index.workers.is_empty())
        && fleet.routers.iter().all(|router| router.status.workers.is_empty());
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
