//! Findings about what protects higher classes and other tenants from a batch job.

use cairn_checks::Check;
use cairn_index::Role;

use super::list::{Findings, WARNING};
use crate::fleet::pool::{Pool, Worker};
use crate::operator::Operator;
use crate::pipeline::choose::policies::pool_policy_name;
use crate::pipeline::queue::settings::needs_headroom;

pub(super) fn check_shares(operator: &Operator, findings: &mut Findings) {
    for (limit, party) in operator.preparer.shares.rejections.recent() {
        let problem = format!("requests of {party} get status 429, because they lack {}", limit.name());
        let change = format!("have that client keep fewer requests open, or {}", limit.remedy());
        findings.add(WARNING, Check::ShareExceeded, problem, &change);
    }
}

pub(super) fn check_headroom(operator: &Operator, pool: &Pool, findings: &mut Findings) {
    let config = &operator.config;
    let pool_has_slo = || {
        let targets = operator.cluster.fleet().targets_of(&pool.name);
        targets.first_token.is_some()
    };
    if !needs_headroom(&operator.cluster.live.queue(), pool_has_slo) || pool_policy_name(config, pool) != "kv" {
        return;
    }
    let lacks_agent = |worker: &&Worker| worker.source.is_empty() && worker.spec.role != Role::Prefill;
    let workers = pool.workers.iter().filter(lacks_agent);
    let count = workers.filter(|worker| worker.spec.capacity_blocks == 0).count();
    if count > 0 {
        let problem = format!(
            "{count} of its workers have no agent, so lower classes leave no headroom in their KV memory, \
             and find their slots by trial"
        );
        findings.add(
            WARNING,
            Check::Headroom,
            problem,
            "run an index and agents, for example with `cairn up`",
        );
    }
}
