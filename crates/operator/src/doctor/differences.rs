//! Routers whose tenants, pools or queue differ, whatever they follow.

use std::collections::BTreeMap;

use cairn_checks::{Check, Severity};
use serde_json::Value;

use super::finding::Findings;
use super::fleet::{Fleet, Service};

/// The digests in a router's status, and what a difference means.
const PARTS: [(&str, &str); 3] = [
    ("tenants", "tenants or keys, so a key may work at only some of them"),
    ("pools", "[[pool]] sections or aliases"),
    ("queue", "settings under [queue]"),
];

/// Compares the routers of the index. A trainer's router has a job of its own.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    let routers = fleet.routers.iter().filter(|router| router.status["training"] != true);
    for (part, meaning) in PARTS {
        let mut groups = BTreeMap::<&str, Vec<&Service>>::new();
        for router in routers.clone() {
            if let Some(digest) = router.status["configuration"]["digests"][part].as_str() {
                groups.entry(digest).or_default().push(router);
            }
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
                        "{} (variant {number}, {})",
                        place(router),
                        source(&router.status["configuration"], part)
                    ),
                    format!("the routers have different {meaning}"),
                    "let all routers follow the cluster and run `cairn apply`, or give them the same files",
                );
            }
        }
    }
}

fn place(router: &Service) -> String {
    format!(
        "{} on {}",
        router.url,
        router.status["host"].as_str().unwrap_or_default()
    )
}

fn source(configuration: &Value, part: &str) -> String {
    let source = match configuration["version"].as_u64() {
        Some(version) => format!("version {version}"),
        None if configuration["follow"] == "cluster" => "no version yet".to_owned(),
        None => "its file".to_owned(),
    };
    match (part, configuration["needs_key"] == true) {
        ("tenants", true) => format!("{source}, tenants: {}", configuration["tenants"]),
        ("tenants", false) => format!("{source}, needs no tenant's key"),
        _ => source,
    }
}
