//! Finds the engines that requests don't reach, because they ignore `cache_salt` next to other weights, or aren't known to obey it.
//! Also finds those whose store is of no use, because their weights have no name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use cairn_checks::Check;

use super::list::{ERROR, Findings};
use crate::fleet::pool::{PerRun, Pool, Worker};
use crate::fleet::salts::harm::MISSING_FACTS_REMEDY;

pub(super) fn check(pool: &Pool, findings: &mut Findings) {
    check_names(pool, findings);
    let now = Instant::now();
    let mut releases: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
    for worker in pool.workers.iter().filter(|worker| worker.caches.meets_other_weights) {
        let recent = worker.engine.unsalted.recent(now).into_iter();
        for path in recent.filter(|path| !worker.caches.trusted().has(*path)) {
            let version = worker.engine.settings().and_then(|settings| settings.version.clone());
            let version = version.unwrap_or_else(|| "of an unknown version".to_owned());
            let release = format!("{} {version}", worker.spec.engine_type().as_str());
            releases.entry(path).or_default().insert(release);
        }
    }
    for (path, releases) in releases {
        let path = path.name();
        let releases = Vec::from_iter(releases).join(", ");
        let problem = format!(
            "`cache_salt` is ignored at {path} by its engines with {releases}, so those that may share a store or a folder with other \
             weights get no such requests. Without another engine, the requests are rejected"
        );
        let change =
            "give each revision a store or a folder of its own, and restart the engines (docs/engines.md#revisions)";
        findings.add(ERROR, Check::SaltIgnored, problem, change);
    }
}

fn check_names(pool: &Pool, findings: &mut Findings) {
    let is_unnamed = |worker: &&Worker| worker.caches.per_run == Some(PerRun::Unnamed);
    let Some(first) = pool.workers.iter().find(is_unnamed) else {
        return;
    };
    let problem = format!(
        "nothing names the weights of its engines with a store, such as {}. So each run of such an engine has a salt of its own, and \
         the store shares nothing",
        first.engine.url
    );
    let change = "name the weights, for example by their commit: `revision` under [[engine]], the Pods' label cairn/revision, or \
                  `cairn up --revision` (docs/engines.md#revisions)";
    findings.add(ERROR, Check::WeightsUnnamed, problem, change);
}

pub(super) fn check_facts(worker: &Worker, findings: &mut Findings) {
    let Some(facts) = worker.missing_facts() else { return };
    let requests = if worker.caches.meets_other_weights {
        "no requests"
    } else {
        "no requests that need a `cache_salt`"
    };
    let problem =
        format!("it doesn't report {facts}, so it gets {requests}. Without another engine, they get status 503");
    findings.add(ERROR, Check::SaltIgnored, problem, MISSING_FACTS_REMEDY);
}
