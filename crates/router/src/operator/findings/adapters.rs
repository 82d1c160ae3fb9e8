//! Finds adapters whose versions differ between engines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use cairn_checks::Check;
use cairn_checks::thresholds::ADAPTER_UPDATE_MS;

use super::list::{Findings, WARNING};
use crate::fleet::pool::Pool;

pub(super) fn check(pool: &Pool, findings: &mut Findings) {
    let present = pool.workers.iter().filter(|worker| !worker.engine.is_down());
    let mut served: Vec<_> = present.filter_map(|worker| worker.engine.served()).collect();
    // The ranks of an engine share one list.
    served.dedup_by(|one, other| Arc::ptr_eq(one, other));
    let mut versions: BTreeMap<&str, (BTreeSet<&str>, u64)> = BTreeMap::new();
    for (name, adapter) in served.iter().flat_map(|served| &served.adapters) {
        let (paths, changed_ms) = versions.entry(name).or_default();
        paths.extend(adapter.path.as_deref());
        *changed_ms = adapter.since_ms.max(*changed_ms);
    }
    for (name, (paths, changed_ms)) in versions {
        if paths.len() > 1 && changed_ms + ADAPTER_UPDATE_MS < crate::runtime::now_ms() {
            let problem = format!(
                "its engines have the adapter {name} from different paths: {}. Only those with {} get its requests",
                Vec::from_iter(paths).join(", "),
                pool.adapter_versions.get(name).map_or("one", |used| &used.path)
            );
            findings.add(
                WARNING,
                Check::AdapterVersions,
                problem,
                "unless a rolling update is running, unload the adapter through a router, and load the right version there",
            );
        }
    }
}
