//! Adds up the routers' comparisons of engine revisions.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use cairn_cli::output;
use cairn_proto::v1::StatusReply;
use cairn_router::pages::revisions::{Revision, Revisions};
use serde::Serialize;

use crate::inspect::access::{AccessArgs, Routers};

/// The revisions that have run side by side in the last hour.
#[derive(Default, Serialize)]
pub(super) struct Comparison {
    revisions: Vec<Revision>,
    /// How many routers the figures are from.
    #[serde(skip)]
    coverage: String,
    /// What the figures lack.
    gaps: Vec<String>,
}

/// Whether a role has several revisions, or a rollout has left a finding.
pub(super) fn is_rolling_out(status: &StatusReply) -> bool {
    let known = status.workers.iter().filter(|worker| !worker.revision.is_empty());
    let revisions: BTreeSet<_> = known.map(|one| ((&one.pool, one.role), &one.revision)).collect();
    let roles: BTreeSet<_> = revisions.iter().map(|(role, _)| role).collect();
    roles.len() < revisions.len() || status.findings.iter().any(|found| found.check == "revision_worse")
}

impl Comparison {
    /// `None` if there is nothing to compare.
    pub(super) async fn read(routers: &mut Routers, access: &AccessArgs, status: &StatusReply) -> Option<Self> {
        let comparison = Self::of_routers(routers, access).await.unwrap_or_else(|error| Self {
            gaps: vec![format!("the revisions aren't compared: {error:#}")],
            ..Self::default()
        });
        (is_rolling_out(status) || !comparison.revisions.is_empty()).then_some(comparison)
    }

    async fn of_routers(routers: &mut Routers, access: &AccessArgs) -> anyhow::Result<Self> {
        let pages = routers.read::<Revisions>(access, "revisions").await?;
        let missing = routers.missing.iter();
        let missing = missing.map(|router| format!("the router {} is missing ({})", router.place(), router.cause));
        let doubts = routers.doubts.iter();
        let doubts = doubts.map(|doubt| format!("routers may be missing, because {doubt}; name all with --router"));
        let gaps: Vec<String> = missing.chain(doubts).collect();
        ensure!(!pages.is_empty() || !gaps.is_empty(), "no router runs");
        let parts = pages.into_iter().flat_map(|(_, page)| page.revisions);
        Ok(Self {
            revisions: sum(parts.collect()),
            coverage: routers.coverage(),
            gaps,
        })
    }

    pub(super) fn print(&self) {
        let head = [
            "POOL",
            "ROLE",
            "ENGINES",
            "REQUESTS",
            "FAILED",
            "TIME FOR EQUAL WORK",
            "REVISION",
        ];
        let mut rows = vec![head.map(String::from).to_vec()];
        rows.extend(self.revisions.iter().map(|one| {
            let percent = 100.0 * one.failures as f64 / one.requests.max(1) as f64;
            let time = one.time_factor.map(|factor| format!("{:.0} %", 100.0 * factor));
            vec![
                one.pool.clone(),
                one.role.clone(),
                one.engines.to_string(),
                one.requests.to_string(),
                format!("{} ({percent:.1} %)", one.failures),
                time.unwrap_or_else(|| "not measured yet".to_owned()),
                one.revision.clone(),
            ]
        }));
        output::line("");
        if !self.revisions.is_empty() {
            output::line(format!("revisions side by side in the last hour, by {}", self.coverage));
            output::table(&rows);
        } else if self.gaps.is_empty() {
            output::line("the revisions aren't compared: they haven't taken requests side by side");
        }
        self.gaps.iter().for_each(output::line);
    }
}

/// Each router counts its own requests, and sees all engines. Its speeds weigh as much as its requests.
fn sum(parts: Vec<Revision>) -> Vec<Revision> {
    let mut by_name = BTreeMap::<[String; 3], Vec<Revision>>::new();
    for part in parts {
        let name = [&part.pool, &part.role, &part.revision].map(String::clone);
        by_name.entry(name).or_default().push(part);
    }
    let sums = by_name.into_iter().map(|([pool, role, revision], parts)| {
        let measured = parts
            .iter()
            .filter_map(|part| Some((part.time_factor?, part.requests.max(1) as f64)));
        let weight: f64 = measured.clone().map(|(_, weight)| weight).sum();
        let weighted: f64 = measured.map(|(factor, weight)| factor * weight).sum();
        Revision {
            pool,
            role,
            revision,
            engines: parts.iter().map(|part| part.engines).max().unwrap_or(0),
            requests: parts.iter().map(|part| part.requests).sum(),
            failures: parts.iter().map(|part| part.failures).sum(),
            time_factor: (weight > 0.0).then(|| weighted / weight),
        }
    });
    sums.collect()
}
