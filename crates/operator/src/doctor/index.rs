//! Index nodes that don't follow the leader.

use std::collections::BTreeMap;

use cairn_checks::thresholds::{ENTRIES_BEHIND_MAX, STARVED_ELECTIONS_MIN};
use cairn_checks::{Check, Severity};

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
        let (problem, change) = match member.role.as_str() {
            "unreachable" => (
                match member.disk_alarm.as_str() {
                    "" => "the other nodes can't reach it, so the index survives fewer failures".to_owned(),
                    cause => format!("the other nodes can't reach it, so the index survives fewer failures: {cause}"),
                },
                match index.leader {
                    // Without a majority, nothing can be removed.
                    0 => "start it".to_owned(),
                    _ => format!("start it, or remove it: cairn members remove {}", member.id),
                },
            ),
            "emptied" => (
                "it lost its data, or runs with an older data directory".to_owned(),
                "start it at the same address with its latest `data_dir`, or with an empty one: it joins again"
                    .to_owned(),
            ),
            // With a disk alarm, the node continues once there is space.
            "stopped" if member.disk_alarm.is_empty() => (
                "Raft has stopped there".to_owned(),
                "see its log, and restart it".to_owned(),
            ),
            "removed" => (
                "it runs, but isn't a member any more".to_owned(),
                "stop it. It joins again if it is listed in `initial_members` and starts with an empty `data_dir`"
                    .to_owned(),
            ),
            _ => {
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
                        place.clone(),
                        format!("it is {behind} log entries behind the others, so its routers decide by old data"),
                        "check its CPU, disk and network; `cairn_index_read_age_ms` shows whether it catches up",
                    );
                }
                if member.term == 0 && !member.disk_alarm.is_empty() {
                    findings.add(
                        Severity::Error,
                        Check::IndexMember,
                        place,
                        member.disk_alarm.clone(),
                        "start the nodes that it waits for, and correct what they report",
                    );
                } else if !member.disk_alarm.is_empty() {
                    findings.add(
                        Severity::Error,
                        Check::DiskAlarm,
                        place,
                        format!("it accepts no writes: {}", member.disk_alarm),
                        "free some space, or raise `disk_quota_mib`",
                    );
                }
                continue;
            }
        };
        findings.add(Severity::Error, Check::IndexMember, place, problem, change);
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
