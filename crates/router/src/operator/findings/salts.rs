//! Finds the paths that clients use although a pool's engines ignore `cache_salt` there.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use cairn_checks::Check;

use super::list::{ERROR, Findings};
use crate::fleet::pool::Pool;
use crate::fleet::salts::losses;
use crate::fleet::unsalted::SaltLoss;

pub(super) fn check(pool: &Pool, findings: &mut Findings) {
    let now = Instant::now();
    let mut releases: BTreeMap<_, BTreeSet<String>> = BTreeMap::new();
    for worker in &pool.workers {
        for loss in losses(pool, worker, now) {
            let version = worker.engine.settings().and_then(|settings| settings.version.clone());
            let version = version.unwrap_or_else(|| "of an unknown version".to_owned());
            let release = format!("{} {version}", worker.spec.engine_type().as_str());
            releases.entry(loss).or_default().insert(release);
        }
    }
    for ((path, loss), releases) in releases {
        let (effect, change) = match loss {
            SaltLoss::Shared => (
                "tenants and salted requests have shared cached blocks there within the last hour",
                "upgrade the engines if a later release obeys the salt (docs/engines.md#cache-salts). Or set ignored_salt under the \
                 router's [[pool]]: \"reject\" to reject these requests, or \"accept\" if the clients may share a cache",
            ),
            SaltLoss::Barred => (
                "those that may share a directory's folder with other weights get no such requests. Without another engine, the \
                 requests are rejected",
                "give each pool and revision a folder of its own, and restart the engines (docs/tiering.md#revisions)",
            ),
        };
        let releases = Vec::from_iter(releases).join(", ");
        let problem = format!("`cache_salt` is ignored at {path} by its engines with {releases}, so {effect}");
        findings.add(ERROR, Check::SaltIgnored, problem, change);
    }
}
