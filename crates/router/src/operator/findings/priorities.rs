//! Finds engines that may not get the priority classes of requests at `/v1/messages`.

use super::list::{Findings, NOTE};
use crate::config::QueueConfig;
use crate::fleet::pool::Pool;

pub(super) fn check(pool: &Pool, queue: &QueueConfig, findings: &mut Findings) {
    if !queue.engine_priorities {
        return;
    }
    let mut scheduling = pool.workers.iter().filter(|worker| !worker.priorities().are_ignored);
    let Some(variable) = scheduling.find_map(|worker| worker.dialect().accepts.priority_header_variable) else {
        return;
    };
    findings.add(
        NOTE,
        "messages_priority",
        format!(
            "at /v1/messages, its engines get a request's priority class only if they have {variable}, which routers can't see. \
             Without it, such a request can rank behind those of all classes"
        ),
        &format!("if clients use that path, start the engines with {variable}=1"),
    );
}
