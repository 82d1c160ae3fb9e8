//! Faults that both `cairn doctor` and the console find by themselves.

use crate::Check;

/// An error, in the words of a finding.
pub struct Fault {
    /// The kind of fault.
    pub check: Check,
    /// What is wrong.
    pub problem: String,
    /// What to change.
    pub change: String,
}

impl Fault {
    fn new(check: Check, problem: impl Into<String>, change: impl Into<String>) -> Self {
        Self {
            check,
            problem: problem.into(),
            change: change.into(),
        }
    }

    /// A worker whose lease has lapsed.
    #[must_use]
    pub fn of_silent_agent(agent: &str) -> Self {
        Self::new(
            Check::AgentSilent,
            format!("its agent {agent} doesn't report any more"),
            "start `cairn agent` on the engine's host, and check that it reaches the index",
        )
    }

    /// What keeps an index node from taking part in writes. The arguments but the last are fields of its `Member`.
    #[must_use]
    pub fn of_index_node(id: u64, role: &str, term: u64, alarm: &str, has_leader: bool) -> Option<Self> {
        let of_member = |problem: &str, change: &str| Some(Self::new(Check::IndexMember, problem, change));
        match role {
            "unreachable" => {
                let cause = if alarm.is_empty() { "" } else { ": " };
                let problem =
                    format!("the other nodes can't reach it, so the index survives fewer failures{cause}{alarm}");
                match has_leader {
                    true => of_member(&problem, &format!("start it, or remove it: cairn members remove {id}")),
                    // Without a majority, nothing can be removed.
                    false => of_member(&problem, "start it"),
                }
            }
            "emptied" => of_member(
                "it lost its data, or runs with an older data directory",
                "start it at the same address with its latest `data_dir`, or with an empty one: it joins again",
            ),
            // With a disk alarm, the node continues once there is space.
            "stopped" if alarm.is_empty() => of_member("Raft has stopped there", "see its log, and restart it"),
            "removed" => of_member(
                "it runs, but isn't a member any more",
                "stop it. It joins again if it is listed in `initial_members` and starts with an empty `data_dir`",
            ),
            _ if alarm.is_empty() => None,
            _ if term == 0 => of_member(alarm, "start the nodes that it waits for, and correct what they report"),
            _ => Some(Self::new(
                Check::DiskAlarm,
                format!("it accepts no writes: {alarm}"),
                "free some space, or raise `disk_quota_mib`",
            )),
        }
    }
}
