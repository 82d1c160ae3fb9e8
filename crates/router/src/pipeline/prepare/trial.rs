//! What a trial changes about a request: its policy, its SLOs, and the engines that it may use.

use cairn_index::Role;

use super::routing_request::RoutingRequest;
use super::{Parsed, Preparer, RequestHead};
use crate::body::Endpoint;
use crate::fleet::pool::Worker;
use crate::fleet::target::Target;
use crate::pipeline::queue::claim::class_name;
use crate::pipeline::track::journal::Journal;
use crate::pipeline::trials::participant::Participant;
use crate::trial::Request;

impl Preparer {
    /// Gives a request the SLOs of its pool, and a side if the pool has a trial. It keeps that side if it is read again.
    pub(crate) fn join_pool(&self, parsed: &mut Parsed, pool: &str, head: &RequestHead, journal: Option<&mut Journal>) {
        if let Some(journal) = journal.filter(|_| parsed.endpoint != Endpoint::Other) {
            journal.trial = journal.trial.take().or_else(|| {
                let lease = self.trials.running(pool, head.received)?;
                let request = Request {
                    class: class_name(head.queue(&self.config), &head.headers, parsed.claim.class).map(str::to_owned),
                    is_streamed: parsed.streamed,
                    slos_ms: [parsed.own_targets.target_ttft_ms, parsed.own_targets.target_tpot_ms],
                    ..Request::default()
                };
                Some(Participant::new(lease, head.received, request))
            });
            parsed.trial.clone_from(&journal.trial);
        }
        parsed.set_targets(&self.config, pool);
    }
}

impl Parsed {
    /// The policy for this request alone: the one that it has `selected`, else that of its side in a trial.
    pub(super) fn policy(&self, selected: Option<&'static str>, head: &RequestHead) -> Option<&'static str> {
        let Some(trial) = &self.trial else { return selected };
        // A gateway sends its requests to engines itself, so they can't be passed through.
        let stays = head.gateway.is_some() && trial.passes_through() == Some(true);
        if stays || selected.is_some_and(|selected| Some(selected) != trial.policy()) {
            trial.cross_over();
        }
        selected.or(trial.policy())
    }
}

/// Keeps a request of Cairn's side off the spare engines, unless no other engine can serve it.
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
    // Each role that has an engine for the request must keep one.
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
