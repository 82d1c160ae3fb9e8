//! Routers whose tenants, pools or queue differ, whatever they follow.

use std::collections::BTreeMap;

use cairn_checks::{Check, Severity};
use cairn_router::pages::configuration::{Configuration, Source};

use super::finding::Findings;
use super::fleet::{Fleet, Router};

/// A kind of section that routers have a digest of.
#[derive(Clone, Copy)]
enum Part {
    Tenants,
    Pools,
    Queue,
}

/// The parts, and what a difference means.
const PARTS: [(Part, &str); 3] = [
    (Part::Tenants, "tenants or keys, so a key may work at only some of them"),
    (Part::Pools, "[[pool]] sections or aliases"),
    (Part::Queue, "settings under [queue]"),
];

/// Compares the routers of the index. A trainer's router has a job of its own.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    let routers = fleet.routers.iter().filter(|router| !router.status.training);
    for (part, meaning) in PARTS {
        let mut groups = BTreeMap::<&str, Vec<&Router>>::new();
        for router in routers.clone() {
            let digests = &router.status.configuration.digests;
            let digest = match part {
                Part::Tenants => &digests.tenants,
                Part::Pools => &digests.pools,
                Part::Queue => &digests.queue,
            };
            groups.entry(digest).or_default().push(router);
        }
        if groups.len() < 2 {
            continue;
        }

        let mut groups = Vec::from_iter(groups.into_values());
        groups.sort_by_key(|group| std::cmp::Reverse(group.len()));
        for (number, group) in (1..).zip(&groups) {
            for router in group {
                findings.add(
                    Severity::Error,
                    Check::RoutersDiffer,
                    format!(
                        "{} on {} (variant {number}, {})",
                        router.url,
                        router.status.host,
                        source(&router.status.configuration, part)
                    ),
                    format!("the routers have different {meaning}"),
                    "let all routers follow the cluster and run `cairn apply`, or give them the same files",
                );
            }
        }
    }
}

fn source(configuration: &Configuration, part: Part) -> String {
    let source = match configuration.version {
        Some(version) => format!("version {version}"),
        None if configuration.follow == Source::Cluster => "no version yet".to_owned(),
        None => "its file".to_owned(),
    };
    match (part, configuration.needs_key) {
        (Part::Tenants, true) => format!("{source}, tenants: {}", configuration.tenants),
        (Part::Tenants, false) => format!("{source}, needs no tenant's key"),
        (Part::Pools | Part::Queue, _) => source,
    }
}
