//! Finds pools that should pass requests through, but don't.

use cairn_checks::Check;

use super::list::{Findings, WARNING};
use crate::fleet::pool::Pool;
use crate::operator::Operator;
use crate::pipeline::choose::policies::{is_behind_other_router, passes_through};

pub(super) fn check(operator: &Operator, pool: &Pool, findings: &mut Findings) {
    let Some(other) = operator.cluster.other_routers.of(Some(pool)) else {
        if passes_through(&operator.config, pool) {
            let problem = format!(
                "its policy is pass-through, but router {} has no address for that, so it routes by kv",
                operator.name
            );
            findings.add(
                WARNING,
                Check::PassThroughUnset,
                problem,
                "set pass_through_url in each router's configuration",
            );
        }
        return;
    };
    if is_behind_other_router(&operator.config, Some(pool)) && pool.workers.iter().any(|worker| worker.draining) {
        let problem = format!("an engine drains, but {} may still send requests there", other.url);
        findings.add(
            WARNING,
            Check::DrainBypassed,
            problem,
            "take the engine out of that router before you stop the engine",
        );
    }
    if let Some(reason) = other.failure() {
        let routed = match operator.preparer.needs_approval(pool) {
            true => "only those of clients that it had served before",
            false => "them",
        };
        let problem = format!(
            "{} couldn't take requests ({reason}), so Cairn has routed {routed}",
            other.url
        );
        let change = match reason.contains("certificate") {
            true => {
                "use a name of its certificate in pass_through_url, and put its authority into SSL_CERT_FILE or tls_ca_file"
            }
            false => "start that router, or correct pass_through_url. To retire it, follow docs/switching.md",
        };
        findings.add(WARNING, Check::PassThroughFailed, problem, change);
    }
}
