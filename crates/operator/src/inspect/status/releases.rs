//! Sums up which releases the processes of a cluster run.

use std::collections::BTreeMap;

use cairn_cli::output::counted;
use cairn_proto::v1::StatusReply;
use serde_json::{Value, json};

/// The number of index nodes, routers and agents by release. The release is empty if it is unknown.
fn counts(status: &StatusReply) -> BTreeMap<&str, [u64; 3]> {
    let members = status.members.iter().filter(|member| member.role != "removed");
    let nodes = Vec::from_iter(members.map(|member| member.release.as_str()));
    let states = status.routers.iter().map(|router| router.state.as_ref());
    let routers = Vec::from_iter(states.map(|state| state.map_or("", |state| &state.release)));
    // An agent names its release with the load of each worker, and some workers may have no report yet.
    let mut agents = BTreeMap::<&str, &str>::new();
    for worker in &status.workers {
        let release = agents.entry(&worker.agent).or_default();
        *release = (*release).max(&worker.agent_release);
    }

    let mut counts = BTreeMap::<&str, [u64; 3]>::new();
    for (role, releases) in [nodes, routers, agents.into_values().collect()].into_iter().enumerate() {
        for release in releases {
            counts.entry(release).or_default()[role] += 1;
        }
    }
    counts
}

pub(super) fn to_json(status: &StatusReply) -> Value {
    let row = |(release, [nodes, routers, agents]): (&str, [u64; 3])| json!({"release": (!release.is_empty()).then_some(release), "index_nodes": nodes, "routers": routers, "agents": agents});
    counts(status).into_iter().map(row).collect()
}

pub(super) fn line(status: &StatusReply) -> String {
    let part = |(release, counts): (&str, [u64; 3])| {
        let roles = counts.into_iter().zip(["index node", "router", "agent"]);
        let roles = roles.filter(|(count, _)| *count > 0);
        let processes = Vec::from_iter(roles.map(|(count, role)| counted(count, role))).join(", ");
        match release {
            "" => format!("not reported by {processes}"),
            release => format!("{release} on {processes}"),
        }
    };
    let mut parts = Vec::from_iter(counts(status).into_iter().rev().map(part));
    // The status has passed through both nodes.
    let mut sources = status
        .members
        .iter()
        .filter(|member| [status.node, status.leader].contains(&member.id));
    if let Some(member) = sources.find(|member| member.release.is_empty() && status.routers.is_empty()) {
        parts.push(format!("node {} lists no routers", member.id));
    }
    format!("releases: {}", parts.join("; "))
}

#[cfg(test)]
mod tests {
    use cairn_proto::v1::{Member, RouterState, RouterStatus, WorkerStatus};

    use super::*;

    #[test]
    fn each_process_counts_once_and_none_is_guessed() {
        let member = |(id, release): (u64, &str)| Member {
            id,
            release: release.into(),
            ..Member::default()
        };
        let worker = |(agent, release): (&str, &str)| WorkerStatus {
            agent: agent.into(),
            agent_release: release.into(),
            ..WorkerStatus::default()
        };
        let router = |release: Option<&str>| RouterStatus {
            state: release.map(|release| RouterState {
                release: release.into(),
                ..RouterState::default()
            }),
            ..RouterStatus::default()
        };
        let mut status = StatusReply {
            members: [(1, "1.0.0"), (2, "1.0.0"), (3, "")].map(member).into(),
            workers: [("a", ""), ("a", "1.0.0"), ("a", "1.0.0"), ("b", "")]
                .map(worker)
                .into(),
            routers: [Some("1.1.0"), None].map(router).into(),
            ..StatusReply::default()
        };
        assert_eq!(
            line(&status),
            "releases: 1.1.0 on 1 router; 1.0.0 on 2 index nodes, 1 agent; not reported by 1 index node, 1 router, 1 agent"
        );
        status.routers.clear();
        status.leader = 3;
        assert!(line(&status).ends_with("; node 3 lists no routers"));
    }
}
