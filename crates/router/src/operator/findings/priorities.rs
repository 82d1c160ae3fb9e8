//! Finds the paths at which engines may not get the priority classes of requests.

use cairn_checks::Check;

use super::list::{Findings, NOTE};
use crate::config::QueueConfig;
use crate::fleet::pool::Pool;

pub(super) fn check(pool: &Pool, queue: &QueueConfig, findings: &mut Findings) {
    if !queue.engine_priorities {
        return;
    }
    let scheduling = || {
        let workers = pool.workers.iter().filter(|worker| !worker.priorities().are_ignored);
        workers.map(|worker| &worker.dialect().accepts)
    };
    if let Some(variable) = scheduling().find_map(|accepts| accepts.priority_header_variable) {
        findings.add(
            NOTE,
            Check::MessagesPriority,
            format!(
                "at /v1/messages, its engines get a request's priority class only if they have {variable}, which routers can't see. \
                 Without it, such a request can rank behind those of all classes"
            ),
            &format!("if clients use that path, start the engines with {variable}=1"),
        );
    }
    if let Some((path, flag)) = scheduling().find_map(|accepts| accepts.priority_gap) {
        findings.add(
            NOTE,
            Check::PriorityIgnored,
            format!("at {path}, its engines ignore a request's priority class. Only the router's queue follows it"),
            &format!("if clients use that path, give the engines {flag}. Without it, such a request ranks behind those of all classes"),
        );
    }
}
