//! Which workers a request may go to. The answer follows the fleet, also while the request waits.

use std::collections::HashSet;
use std::sync::Arc;

use cairn_index::Role;
use cairn_routing::{Micros, Targets};

use super::gateway::Gateway;
use super::routing_request::RoutingRequest;
use super::spare_engines::leave_spare_engines;
use super::stored_responses::StoredResponse;
use super::{Parsed, Prepared, RequestHead};
use crate::config::TenantConfig;
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::engines::Health;
use crate::fleet::pool::{Doubt, Worker};
use crate::fleet::target::Target;
use crate::pipeline::trials::participant::Participant;

/// A waiting request's constraints on the choice of workers.
pub(crate) struct Wanted {
    model: Option<String>,
    tenant: Option<Arc<TenantConfig>>,
    stored: Option<StoredResponse>,
    gateway: Option<Arc<Gateway>>,
    trial: Option<Participant>,
}

impl Wanted {
    pub(crate) fn of(request: &Prepared) -> Self {
        Self {
            model: request.parsed.served_name().map(str::to_owned),
            tenant: request.parsed.tenant.clone(),
            stored: request.parsed.stored,
            gateway: request.head.gateway.clone(),
            trial: request.parsed.trial.clone(),
        }
    }

    /// Brings a waiting request up to date. If the model has lost all engines or moved to another pool, the decision
    /// reports that.
    pub(crate) fn refresh(&self, request: &mut RoutingRequest, fleet: &Fleet) {
        let target = target(fleet, self.model.as_deref(), self.stored).ok();
        let Some(target) = target.filter(|target| target.pools().any(|pool| pool.name == request.pool.name)) else {
            // The pool's engines serve another model by now, and SGLang would answer under any name.
            if self.model.is_some() && request.adapter.is_empty() {
                let workers = fleet
                    .pool(&request.pool.name)
                    .into_iter()
                    .flat_map(|pool| &pool.workers);
                request.unsuitable = workers.map(|worker| worker.id).collect();
                request.other_pools.clear();
            }
            return;
        };
        // A further pool may have begun to serve the name.
        let allowed = self.tenant.as_ref().and_then(|tenant| tenant.models.as_deref());
        if allowed.is_none_or(|models| fleet.permits(models, &target.into())) {
            restrict(request, &target, self.stored, self.gateway.as_deref());
            leave_spare_engines(request, &target, self.trial.as_ref());
        }
    }
}

impl Parsed {
    /// Sets the request's SLOs. Call once the pool is known.
    pub(crate) fn set_targets(&mut self, mut of_pool: Targets) {
        if let Some([ttft_ms, tpot_ms]) = self.trial.as_ref().map(Participant::slos_ms) {
            of_pool.first_token = of_pool.first_token.or(ttft_ms.map(Micros::from_ms));
            of_pool.output_token = of_pool.output_token.or(tpot_ms.map(Micros::from_ms));
        }
        let targets = self.own_targets.over(of_pool);
        (self.claim.ttft_slo, self.claim.tpot_slo) = (targets.first_token, targets.output_token);
    }

    /// Call before anything else resolves the name.
    pub(crate) fn match_pattern(&mut self, fleet: &Fleet, head: &RequestHead) {
        let name = self.model.as_deref().filter(|_| !head.passes_unknown_names);
        let pattern = name.and_then(|name| fleet.pattern_for(name, self.allowed_models()));
        self.pattern = pattern.map(str::to_owned);
    }

    /// The requested name, or the pattern that has taken it. A name that only a pattern matches is content, and is never written.
    pub(crate) fn name(&self) -> Option<&str> {
        self.pattern.as_deref().or(self.model.as_deref())
    }

    pub(super) fn resolve_alias(&mut self, fleet: &Fleet) {
        self.alias_for = self.name().and_then(|name| fleet.aliases.get(name).cloned());
    }

    /// The requested name, if that is an alias.
    pub(crate) fn alias(&self) -> Option<&str> {
        self.alias_for.as_ref().and(self.model.as_deref())
    }

    /// The requested name, or the name that the alias stood for.
    pub(crate) fn served_name(&self) -> Option<&str> {
        self.alias_for.as_deref().or(self.name())
    }

    /// The pools and the adapter that the request is for.
    pub(crate) fn target<'a>(&self, fleet: &'a Fleet) -> Result<Target<'a>, ApiError> {
        target(fleet, self.name(), self.stored)
    }

    /// The request's adapter, if listed by an engine. Any other `lora_path` is left for the engine to validate.
    pub(crate) fn adapter<'a>(&self, target: &Target<'a>) -> Option<&'a str> {
        let in_body = || {
            target
                .pools()
                .find_map(|pool| pool.adapter(self.adapter_in_body.as_deref()?))
        };
        target.adapter.or_else(in_body)
    }

    /// Says which workers a request can go to.
    pub(super) fn restrict(
        &self,
        request: &mut RoutingRequest,
        target: &Target<'_>,
        gateway: Option<&Gateway>,
    ) -> Result<(), ApiError> {
        request.has_sidecar = gateway.is_some() && request.may_split;
        restrict(request, target, self.stored, gateway);
        leave_spare_engines(request, target, self.trial.as_ref());
        gateway.map_or(Ok(()), |gateway| gateway.check(target))?;
        self.check_salt(request, target)
    }

    /// Rejects a request that needs a worker which ignores the salt, and must not serve it so.
    fn check_salt(&self, request: &RoutingRequest, target: &Target<'_>) -> Result<(), ApiError> {
        let need = request.salt_need;
        let barred = || {
            target
                .pools()
                .flat_map(|pool| need.barred(pool).map(move |worker| (pool, worker)))
        };
        // An engine that hasn't answered yet may serve the request later. If it is healthy, no other error would name the cause.
        let is_unread = |worker: &Worker| worker.caches.doubt == Some(Doubt::Unread);
        let lasting = barred().find(|(_, worker)| !is_unread(worker));
        let is_silent = |worker: &Worker| worker.engine.health() == Health::Healthy && worker.missing_facts().is_some();
        let Some((pool, first)) = lasting.or_else(|| barred().find(|(_, worker)| is_silent(worker))) else {
            return Ok(());
        };
        // A request without an account is only explained.
        if self.account.is_some() {
            barred().for_each(|(_, worker)| need.note_barred(worker));
        }
        let unsuitable: HashSet<_> = request.unsuitable.iter().collect();
        let workers = target.pools().flat_map(|pool| &pool.workers);
        let left = Vec::from_iter(workers.filter(|worker| !unsuitable.contains(&worker.id)));
        let has = |role| left.iter().any(|worker| worker.spec.role == role);
        let serves_alone = |worker: &&Worker| match worker.spec.role {
            Role::Both => true,
            Role::Decode => worker.dialect().halves_serve_whole(),
            Role::Prefill | Role::Store => false,
        };
        if left.iter().any(serves_alone) || (request.may_split && has(Role::Prefill) && has(Role::Decode)) {
            return Ok(());
        }
        Err(need.rejection(pool, first))
    }
}

fn target<'a>(fleet: &'a Fleet, model: Option<&str>, stored: Option<StoredResponse>) -> Result<Target<'a>, ApiError> {
    match (model, stored, fleet.pools.split_first()) {
        // A request for a stored response names no model.
        (None, Some(_), Some((first, others))) => Ok(Target {
            others,
            ..Target::base(first)
        }),
        (model, ..) => fleet.target_of(model),
    }
}

fn restrict(
    request: &mut RoutingRequest,
    target: &Target<'_>,
    stored: Option<StoredResponse>,
    gateway: Option<&Gateway>,
) {
    let others = target.pools().filter(|pool| pool.name != request.pool.name);
    request.other_pools = others.map(|pool| pool.name.clone()).collect();
    target.unsuitable.clone_into(&mut request.unsuitable);
    let need = request.salt_need;
    let barred = target.pools().flat_map(|pool| need.barred(pool));
    request.unsuitable.extend(barred.map(|worker| worker.id));
    let workers = || target.pools().flat_map(|pool| &pool.workers);
    let tag = stored.and_then(|stored| stored.engine);
    if let Some(tag) = tag.filter(|tag| workers().any(|worker| worker.engine.tag == *tag)) {
        let others = workers().filter(|worker| worker.engine.tag != tag);
        request.unsuitable.extend(others.map(|worker| worker.id));
    }
    if let Some(gateway) = gateway {
        let others = workers().filter(|worker| !gateway.reaches(worker));
        request.unsuitable.extend(others.map(|worker| worker.id));
        request.streamed &= !gateway.buffers_response;
    }
}
