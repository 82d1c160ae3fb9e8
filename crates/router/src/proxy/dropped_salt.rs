//! Reads the response with which an engine says that it would have dropped a request's salt.

use cairn_index::{Role, WorkerId};
use http::StatusCode;

use super::forward::Outcome;
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::pool::Worker;
use crate::pipeline::prepare::Prepared;

/// `None` unless the `outcome` is the rejection of a [guard](cairn_facts::SaltGuard). Then all workers that would do the same, or the
/// client's error if no other worker can serve the request.
pub(super) fn dropping_salt(
    request: &Prepared,
    fleet: &Fleet,
    outcome: &Outcome,
) -> Option<Result<Vec<WorkerId>, ApiError>> {
    let response = outcome.sent.as_ref().ok();
    let response = response.filter(|response| response.head.status == StatusCode::BAD_REQUEST)?;
    let (pool, worker) = fleet.worker(outcome.worker)?;
    let need = request.routing.salt_need;
    memchr::memmem::find(&response.first, need.guard(pool, worker)?.rejection.as_bytes())?;

    let (guarded, others): (Vec<&Worker>, _) = pool.workers.iter().partition(|each| need.guard(pool, each).is_some());
    let serves = |other: &Worker| {
        other.spec.role == Role::Both && other.takes_requests() && !request.routing.unsuitable.contains(&other.id)
    };
    Some(match others.into_iter().any(serves) {
        true => Ok(guarded.iter().map(|each| each.id).collect()),
        false => Err(need.rejection(pool, worker)),
    })
}
