//! The index nodes and their feature level.

use cairn_cli::output;
use cairn_proto::v1::{Member, StatusReply};
use serde_json::{Value, json};

use super::known;

/// Index nodes as JSON.
pub fn members_json(members: &[Member]) -> Value {
    members
        .iter()
        .map(|m| {
            json!({"id": m.id, "address": m.address, "role": m.role, "term": m.term,
                   "applied_index": m.applied_index, "digest": m.digest, "log_bytes": m.log_bytes,
                   "disk_alarm": known(&m.disk_alarm), "release": known(&m.release)})
        })
        .collect()
}

/// Prints index nodes as a table.
pub fn print_members(members: &[Member]) {
    let mut rows = vec![
        ["NODE", "ADDRESS", "ROLE", "TERM", "APPLIED", "DIGEST", "RELEASE"]
            .map(String::from)
            .to_vec(),
    ];
    rows.extend(members.iter().map(|m| {
        vec![
            m.id.to_string(),
            m.address.clone(),
            m.role.clone(),
            m.term.to_string(),
            m.applied_index.to_string(),
            m.digest.clone(),
            known(&m.release).unwrap_or("-").to_owned(),
        ]
    }));
    output::table(&rows);
    for member in members.iter().filter(|member| !member.disk_alarm.is_empty()) {
        let state = match member.role.as_str() {
            "unreachable" => "is unreachable",
            _ => "accepts no writes",
        };
        output::line(format!("node {} {state}: {}", member.id, member.disk_alarm));
    }
}

pub(super) fn print(status: &StatusReply) {
    let leader = match status.leader {
        0 => "no leader with a majority, so nothing is written".to_owned(),
        leader => format!("leader: node {leader}"),
    };
    output::line(format!(
        "index of the cluster {}, as seen by node {} ({leader})",
        status.cluster, status.node
    ));
    print_members(&status.members);
    if status.leader == 0 {
        output::line(
            "without a leader, nothing is written: a majority of the index nodes must run and reach each other",
        );
    }

    let next = match &status.held_back_by[..] {
        _ if status.feature_level >= status.feature_level_max => "the highest that the index supports".to_owned(),
        _ if status.leader == 0 => "it can't rise without a leader".to_owned(),
        [] => "the index will raise its level soon".to_owned(),
        names => format!("held back by {}", names.join(", ")),
    };
    output::line(format!(
        "feature level {} of {}: {next}",
        status.feature_level, status.feature_level_max
    ));
}
