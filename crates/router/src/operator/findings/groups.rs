//! Findings about ranks in lockstep: groups that routers don't know, and groups that can't be right.

use std::collections::BTreeSet;

use cairn_checks::Check;

use super::list::{Findings, WARNING};
use crate::fleet::Fleet;
use crate::fleet::pool::{Group, Pool, Worker};

const NAME_THEM: &str = "give the API servers of each group one name of their own: lockstep = \"NAME\" under [[engine]], the Pods' \
                         label cairn/lockstep, or --lockstep of `cairn up`";

/// `has_experts` is `None` if the pool's model is unknown.
pub(super) fn check(fleet: &Fleet, pool: &Pool, has_experts: Option<bool>, findings: &mut Findings) {
    let mut unnamed = BTreeSet::new();
    for worker in pool
        .workers
        .iter()
        .filter(|worker| worker.spec.rank == 0 && !worker.engine.is_down())
    {
        findings.worker = worker.name();
        let said = &worker.lockstep;
        if worker.group().is_none() && worker.spec.ranks > 1 && worker.engine.pauses.lock().are_found() {
            findings.add(
                WARNING,
                Check::LockstepUnmarked,
                "the responses of this engine's ranks stand still while another rank computes a prompt, but routers take the ranks \
                 for independent",
                "set lockstep = true under its [[engine]], as its Pod's label cairn/lockstep, or with --lockstep of `cairn up`",
            );
        }
        let is_independent = worker.group().is_none() && worker.spec.ranks > 1 && has_experts == Some(false);
        if said.is_on == Some(true) && !said.group.is_empty() {
            if worker.group().is_none() {
                let problem = format!(
                    "its group {} has only one rank, so it counts as independent",
                    said.group
                );
                let change =
                    "nothing while the group starts; else check that all its API servers have an agent and this name";
                findings.add(WARNING, Check::LockstepInconsistent, problem, change);
            }
        } else if said.is_on != Some(false) && said.first_rank > 0 && !is_independent {
            let has_first = |group: &Group| fleet.ranks_of(group).any(|rank| rank.number() == 0);
            if !worker.group().is_some_and(|group| has_first(group)) {
                unnamed.insert(&worker.engine.url);
            }
        }
    }
    findings.worker.clear();
    if let Some(first) = unnamed.first() {
        let problem = format!(
            "{} of its API servers, such as {first}, have only later ranks of an engine, and routers don't know which other API \
             servers step with them",
            unnamed.len()
        );
        let change = format!("{NAME_THEM}; for a model without experts, set lockstep = false");
        findings.add(WARNING, Check::LockstepUnnamed, problem, &change);
    }
    for group in pool
        .groups()
        .filter(|group| group.servers.len() > 1 || is_named(fleet, group))
    {
        if let Some((problem, change)) = contradiction(fleet, pool, group) {
            findings.worker = fleet.ranks_of(group).next().map(Worker::name).unwrap_or_default();
            let problem = format!("its group {} {problem}", group.name);
            findings.add(WARNING, Check::LockstepInconsistent, problem, change);
        }
    }
    findings.worker.clear();
}

fn is_named(fleet: &Fleet, group: &Group) -> bool {
    fleet.ranks_of(group).any(|rank| !rank.lockstep.group.is_empty())
}

/// The reason why a group can't be a single engine, and the remedy.
fn contradiction(fleet: &Fleet, pool: &Pool, group: &Group) -> Option<(String, &'static str)> {
    // An API server that is down may be left over from the group's previous run.
    let ranks: Vec<&Worker> = fleet.ranks_of(group).filter(|rank| !rank.engine.is_down()).collect();
    let first = ranks.first()?;
    if ranks.iter().any(|rank| rank.spec.role != first.spec.role) {
        return Some(("has ranks with different roles".to_owned(), NAME_THEM));
    }
    // Without metrics or an agent, each API server of vLLM seems to begin with rank 0. A server of SGLang always does.
    let is_numbered = |rank: &&Worker| rank.lockstep.is_numbered || !rank.dialect().ranks.hide_their_group;
    let numbered: Vec<&Worker> = ranks.iter().copied().filter(is_numbered).collect();
    if let Some(pair) = numbered.windows(2).find(|pair| pair[0].number() == pair[1].number()) {
        let (number, urls) = (pair[0].number(), [&pair[0].engine.url, &pair[1].engine.url]);
        return Some((
            format!("has rank {number} twice, at {} and {}", urls[0], urls[1]),
            NAME_THEM,
        ));
    }
    // The later replicas behind an API server of SGLang are groups that don't begin with rank 0.
    if numbered.len() < ranks.len() || ranks.iter().all(|rank| rank.lockstep.first_rank == 0) {
        return None;
    }
    let numbers: BTreeSet<u32> = fleet.ranks_of(group).map(Worker::number).collect();
    let (missing, _) = (0..).zip(numbers).find(|(expected, number)| expected != number)?;
    let is_elsewhere = |(other, rank): (&std::sync::Arc<Pool>, &Worker)| {
        other.name != pool.name && rank.lockstep.group == group.name && rank.number() == missing
    };
    Some(match fleet.workers().any(is_elsewhere) {
        true => (
            format!("has its rank {missing} in another pool"),
            "put all API servers of a group into one pool",
        ),
        false => (
            format!("lacks rank {missing}"),
            "nothing while the group starts; else check that this rank's API server has an agent and the group's name",
        ),
    })
}
