//! Index nodes that don't follow the leader.

use std::collections::BTreeMap;

use cairn_checks::thresholds::{ENTRIES_BEHIND_MAX, STARVED_ELECTIONS_MIN};
use cairn_checks::{Check, Fault, Severity};

use super::finding::Findings;
use super::fleet::Fleet;

/// Checks the members of the index.
pub fn check(fleet: &Fleet, findings: &mut Findings) {
    let Some(index) = &fleet.index else { return };
    if index.leader == 0 {
        findings.add(
            Severity::Error,
            Check::NoLeader,
            "the index",
            "no index node leads, so nothing is written; routers decide by their last view",
            "start the index nodes that are down: a majority must run",
        );
    }
    let latest = index
        .members
        .iter()
        .map(|member| member.applied_index)
        .max()
        .unwrap_or(0);
    let mut digests: BTreeMap<u64, Vec<(&str, u64)>> = BTreeMap::new();
    for member in &index.members {
        let place = format!("index node {} ({})", member.id, member.address);
        if member.starved_elections >= STARVED_ELECTIONS_MIN {
            findings.add(
                Severity::Warning,
                Check::IndexStarved,
                place.clone(),
                format!(
                    "it doesn't get the CPU: {} elections in five minutes followed pauses of up to {} ms, and nothing is written \
                     during an election",
                    member.starved_elections, member.stall_ms
                ),
                "reserve CPU for it, and set no CPU limit: `index.resources.requests.cpu` in the chart, `CPUWeight` in systemd; \
                 or move it to another host. Check that its host doesn't swap",
            );
        }
        let fault = Fault::of_index_node(
            member.id,
            &member.role,
            member.term,
            &member.disk_alarm,
            index.leader != 0,
        );
        let is_out = fault.as_ref().is_some_and(|fault| fault.check == Check::IndexMember);
        if let Some(fault) = fault {
            findings.add(Severity::Error, fault.check, place.clone(), fault.problem, fault.change);
        }
        if is_out {
            continue;
        }

        digests
            .entry(member.applied_index)
            .or_default()
            .push((&member.digest, member.id));
        if member.role == "learner" && member.term > 0 {
            findings.add(
                Severity::Warning,
                Check::IndexLearner,
                place.clone(),
                "it doesn't vote yet, so the index survives fewer failures",
                format!(
                    "wait until it has caught up. If that doesn't end: cairn members add {} {}",
                    member.id, member.address
                ),
            );
        }
        let behind = latest - member.applied_index;
        if behind > ENTRIES_BEHIND_MAX {
            findings.add(
                Severity::Warning,
                Check::IndexBehind,
                place,
                format!("it is {behind} log entries behind the others, so its routers decide by old data"),
                "check its CPU, disk and network; `cairn_index_read_age_ms` shows whether it catches up",
            );
        }
    }
    for (applied, digests) in digests {
        if digests.iter().any(|(digest, _)| *digest != digests[0].0) {
            let nodes: Vec<String> = digests.iter().map(|(_, id)| id.to_string()).collect();
            findings.add(
                Severity::Error,
                Check::IndexDiffers,
                format!("index nodes {}", nodes.join(", ")),
                format!("they have different contents after log entry {applied}"),
                "stop the node that differs from the majority, move its `data_dir` away and start it again",
            );
        }
    }
    if index.feature_level < index.feature_level_max && !index.held_back_by.is_empty() {
        findings.add(
            Severity::Note,
            Check::FeatureLevel,
            index.held_back_by.join(", "),
            format!(
                "the cluster uses feature level {} of {}, because these run an older version or can't be reached",
                index.feature_level, index.feature_level_max
            ),
            "upgrade or start them",
        );
    }
}
