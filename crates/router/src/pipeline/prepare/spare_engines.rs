//! The engines that Cairn's side of a trial leaves unused.

use cairn_index::Role;

use super::routing_request::RoutingRequest;
use crate::fleet::pool::Worker;
use crate::fleet::target::Target;
use crate::pipeline::trials::participant::Participant;

/// Keeps a request of Cairn's side off the spare engines, unless no other engine can serve the request.
pub(super) fn leave_spare_engines(request: &mut RoutingRequest, target: &Target<'_>, trial: Option<&Participant>) {
    request.spare.clear();
    let Some((trial, spare)) = trial.and_then(|trial| Some((trial, trial.spare()?))) else {
        return;
    };
    let workers = || target.pools().flat_map(|pool| &pool.workers);
    let is_spare = |worker: &&Worker| spare.contains(&worker.engine_id());
    let length = (request.first_prompt_tokens).saturating_add(request.max_tokens.unwrap_or(1));
    let needed = length.min(target.max_model_len().unwrap_or(0));
    let can_serve = |worker: &Worker| {
        worker.takes_requests()
            && !request.unsuitable.contains(&worker.id)
            && (request.adapter.is_empty() || worker.adapters.contains(&request.adapter))
            && worker.engine.max_model_len().is_none_or(|most| most >= needed)
    };
    // Each role that has an engine for the request must keep such an engine.
    let keeps_role = |is_prefill: bool| {
        let able = || workers().filter(|worker| (worker.spec.role == Role::Prefill) == is_prefill && can_serve(worker));
        able().any(|worker| !is_spare(&worker)) || able().next().is_none()
    };
    if keeps_role(true) && keeps_role(false) {
        request.spare.extend(workers().filter(is_spare).map(|worker| worker.id));
        request.unsuitable.extend(&request.spare);
    } else {
        trial.cross_over();
    }
}
