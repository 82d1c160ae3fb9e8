//! Says what to send to a chosen worker.

use bytes::Bytes;
use cairn_facts::{Dialect, SaltGuard, dialect};
use cairn_index::{EngineType, WorkerId};
use cairn_routing::Failure;
use cairn_telemetry::{KeyValue, propagation};
use http::{HeaderMap, HeaderName, StatusCode, Uri, header};

use crate::api::{Endpoint, ModelName, Rank, StreamFormat};
use crate::body::{EditPlan, Edited, edit, form};
use crate::config::IgnoredSalt;
use crate::error::ApiError;
use crate::fleet::edits::{Edit, EditAt};
use crate::fleet::engine_request::EngineRequest;
use crate::fleet::hidden_aborts::doubtful_reasons;
use crate::fleet::pool::Worker;
use crate::fleet::probe::Probe;
use crate::fleet::salts::Partner;
use crate::fleet::{Fleet, edit_tests};
use crate::headers::{API_KEY, DATA_PARALLEL_RANK, FURTHER_KEYS};
use crate::output::reader::Expected;
use crate::pipeline::prepare::{Clearance, Prepared, stored_responses};
use crate::pipeline::queue::claim::CLASS;
use crate::pipeline::track::Exchange;
use crate::upstream::Upstream;

/// One attempt to serve a request.
pub(crate) struct Attempt<'a> {
    /// The request.
    pub request: &'a Prepared,
    /// The request's id and trace.
    pub exchange: &'a Exchange,
    /// The fleet that the workers were chosen from.
    pub fleet: &'a Fleet,
    /// Whether an earlier attempt failed. The trace is then exported in any case.
    pub is_repeated: bool,
    /// `None` unless the request is disaggregated.
    pub split: Option<Split>,
}

/// The workers of a disaggregated request.
#[derive(Clone, Copy)]
pub(crate) struct Split {
    pub workers: [WorkerId; 2],
    /// Whether a gateway's sidecar sends one body to both.
    pub has_one_body: bool,
}

impl Attempt<'_> {
    /// A chosen worker, or an error if the worker was removed since the decision.
    pub(crate) fn worker(&self, id: WorkerId) -> Result<&Worker, ApiError> {
        let removed = || ApiError::unavailable("no_engine", "the chosen engine was just removed; retry the request");
        let (pool, worker) = self.fleet.worker(id).ok_or_else(removed)?;
        // The worker may have joined during the decision.
        self.request.routing.salt_need.admit(pool, worker)?;
        Ok(worker)
    }

    fn partner_of(&self, worker: &Worker) -> Option<Partner<'_>> {
        let split = self.split?;
        let other = split.workers.into_iter().find(|other| *other != worker.id)?;
        Some(Partner {
            worker: self.fleet.worker(other)?.1,
            has_same_body: split.has_one_body,
        })
    }

    /// What the body for a worker needs to keep its salt.
    fn guard_at(&self, worker: &Worker) -> Option<&'static SaltGuard> {
        let partner = self.partner_of(worker).filter(|partner| partner.has_same_body);
        let mut readers = [worker].into_iter().chain(partner.map(|partner| partner.worker));
        readers.find_map(|reader| {
            reader.caches.support.guard?;
            self.request
                .routing
                .salt_need
                .guard(self.fleet.worker(reader.id)?.0, reader)
        })
    }

    /// The edits that the body needs for a worker.
    pub(crate) fn edits(&self, worker: &Worker) -> EditPlan {
        let parsed = &self.request.parsed;
        let tenant = parsed.tenant.as_ref().map(|tenant| tenant.name.as_str());
        let has_response_id = self.needs_response_id() && self.allows(worker, Edit::ResponseId);
        let response_id = has_response_id.then(|| stored_responses::new_id(&worker.engine, tenant));
        let need = self.request.routing.salt_need;
        let salt = need.for_worker(worker, self.partner_of(worker), &parsed.salt);
        let takes_ids = worker.dialect().accepts.request_ids;
        let mut plan = parsed.separating_edits((salt, self.guard_at(worker)), takes_ids, response_id);
        plan.cache_salt.take_if(|_| !self.sends_salt(worker));

        plan.extra.splice(..0, self.rank_at(worker));
        plan.extra
            .extend(self.priority_at(worker).map(|priority| ("priority", priority)));
        plan.replaced
            .extend(self.asks_for_ids(worker).then(|| ("return_token_ids", "true".into())));
        EditPlan {
            removes_priority: parsed.priority.is_some(),
            has_default_usage: worker.engine.has_default_usage(),
            removes_ids: plan.removes_ids || self.needs_response_id(),
            model: self.model_at(worker),
            request_usage: self.needs_usage() && self.allows(worker, Edit::Usage),
            ..plan
        }
    }

    /// Whether a request to a worker may ask for the token ids of prompt and answer.
    pub(crate) fn asks_for_ids(&self, worker: &Worker) -> bool {
        self.needs_token_ids(worker) && self.allows(worker, Edit::TokenIds)
    }

    /// Whether a worker isn't known to refuse an edit of this request.
    fn allows(&self, worker: &Worker, edit: Edit) -> bool {
        worker.engine.edits.allows(edit.at(self.request.parsed.endpoint))
    }

    fn needs_token_ids(&self, worker: &Worker) -> bool {
        self.exchange.wants_ids && worker.dialect().accepts.return_token_ids
    }

    /// Whether the router chooses the id of a stored response.
    fn needs_response_id(&self) -> bool {
        let parsed = &self.request.parsed;
        let keeps_clients_id = || {
            let id = self.request.body.value("request_id");
            // A trainer aborts a response by the id that it has chosen.
            let is_usable = |id| self.exchange.rollout.is_some() || stored_responses::is_plain(id);
            parsed.tenant.is_none() && id.as_str().is_some_and(is_usable)
        };
        parsed.endpoint.api().stores_responses && !keeps_clients_id()
    }

    /// Whether the engines of a worker's family have `cache_salt` at the request's path.
    fn takes_salt(&self, worker: &Worker) -> bool {
        let need = self.request.routing.salt_need;
        need.is_accepted(self.request.parsed.endpoint, &worker.dialect().salt)
    }

    /// Whether a worker gets the router's `cache_salt`.
    fn sends_salt(&self, worker: &Worker) -> bool {
        // A request fails rather than share a cache without the operator's consent, or load the blocks of other weights.
        let may_share = || {
            let pool = &self.request.routing.at(worker.id).pool;
            pool.settings.ignored_salt == IgnoredSalt::Accept && worker.caches.salt.is_none()
        };
        self.takes_salt(worker) && (self.allows(worker, Edit::Salt) || !may_share())
    }

    /// The class that engines get as the priority.
    fn class(&self) -> Option<i32> {
        let parsed = &self.request.parsed;
        if parsed.endpoint != Endpoint::Other {
            parsed.priority.flatten()
        } else {
            None
        }
    }

    /// The priority class as the `priority` value for a worker's engine.
    fn priority_at(&self, worker: &Worker) -> Option<String> {
        let class = self.class()?;
        if !self.allows(worker, Edit::Priority(class)) {
            return None;
        }
        Some(worker.priorities().of_class(class))
    }

    fn needs_usage(&self) -> bool {
        self.request.parsed.endpoint.api().stream == StreamFormat::Chunks && self.request.parsed.streamed
    }

    /// The edits that the router adds for a worker whose engine rejects nothing.
    fn wanted_edits(&self, worker: &Worker) -> Vec<EditAt> {
        let parsed = &self.request.parsed;
        let made = [
            (worker.spec.ranks > 1).then_some(Edit::Rank(worker.spec.rank)),
            self.needs_usage().then_some(Edit::Usage),
            self.class().map(Edit::Priority),
            (parsed.tenant.is_some() && self.takes_salt(worker)).then_some(Edit::Salt),
            self.needs_token_ids(worker).then_some(Edit::TokenIds),
            self.needs_response_id().then_some(Edit::ResponseId),
        ];
        made.into_iter()
            .flatten()
            .map(|edit| edit.at(parsed.endpoint))
            .collect()
    }

    /// Whether an edit may have caused the response with which a worker has failed the request.
    pub(crate) fn may_be_refused(&self, worker: &Worker, status: StatusCode, body: &[u8]) -> bool {
        // The scheduler rejects a priority, so a stream may have begun, and the error may not name its reason.
        let may_hide_reason = status.is_success() || status == StatusCode::SERVICE_UNAVAILABLE;
        let has_unused_priority = || self.class().is_some() && worker.priorities().are_ignored;
        edit_tests::is_refusal(status.as_u16(), body) || (may_hide_reason && has_unused_priority())
    }

    /// Tests whether a worker has rejected the request for something that the router added. `message` is the engine's,
    /// if known.
    pub(crate) fn test_edits(
        &self,
        worker: &Worker,
        message: &[u8],
        upstream: &Upstream,
    ) -> impl Future<Output = ()> + use<> {
        let mut made = self.wanted_edits(worker);
        let endpoint = self.request.parsed.endpoint;
        let is_pair = self.request.routing.may_split && worker.dialect().halves_serve_whole();
        if is_pair || worker.may_have_peers() {
            made.push(Edit::Transfer.at(endpoint));
        }
        let names_rank = edit_tests::names_rank(message);
        let like = Probe::like(worker, endpoint, false);
        let engine = worker.engine.clone();
        let upstream = upstream.clone();
        async move { edit_tests::test(&engine, &upstream, like, &made, names_rank).await }
    }

    /// The response that a body with these edits requests from a worker.
    pub(crate) fn expected(&self, worker: &Worker, edited: &Edited) -> Expected {
        let endpoint = self.request.parsed.endpoint;
        let routing = &self.request.routing;
        let generates = endpoint.api().generates;
        let is_streamed = self.request.parsed.streamed;
        let outputs = &worker.dialect().outputs;
        Expected {
            endpoint,
            is_streamed,
            choices_min: if outputs.obeys_n {
                routing.sequences()
            } else {
                routing.prompts
            },
            choices: routing.sequences(),
            has_output: generates && routing.max_tokens != Some(0),
            strip_usage: edited.strip_usage,
            may_force_usage: outputs.may_force_usage,
            needs_whole: generates && !self.fleet.is_training,
            doubtful_reasons: doubtful_reasons(worker, endpoint, is_streamed, &self.request.body),
        }
    }

    /// The members that select a worker's data-parallel rank, in an API that ignores the rank's header.
    fn rank_at(&self, worker: &Worker) -> Vec<(&'static str, String)> {
        if self.request.parsed.endpoint.api().rank != Rank::Members || worker.rank_header().is_none() {
            return Vec::new();
        }
        // Older versions only know the second name.
        let names = ["routed_dp_rank", "data_parallel_rank"];
        names.map(|name| (name, worker.spec.rank.to_string())).into()
    }

    /// The name of the model for a worker's engine, if different from the name in the body.
    fn model_at(&self, worker: &Worker) -> Option<String> {
        if self.request.parsed.endpoint.api().model_name == ModelName::LoraPath {
            return None;
        }
        let in_body = self.request.parsed.model_in_body.as_deref();
        let requested = self.request.parsed.served_name();
        let name = self.fleet.target_of(requested).ok().and_then(|to| to.name_at(worker));
        let name = name.as_deref().or(requested);
        name.filter(|name| Some(*name) != in_body).map(str::to_owned)
    }

    /// The edited body. Only the model's name changes in a form, and nothing in a body of unknown format.
    pub(crate) fn edit(&self, edits: &EditPlan) -> Result<Edited, ApiError> {
        let body = self.request.body.bytes();
        let members = &self.request.body.members();
        if members.is_empty() {
            let renamed = |name| form::with_field(&self.request.head.headers, body, "model", name);
            return Ok(Edited {
                body: edits.model.as_deref().and_then(renamed).unwrap_or_else(|| body.clone()),
                strip_usage: false,
            });
        }
        Ok(edit(body, members, edits)?)
    }

    /// The path on the engine. `/invocations` accepts the bodies of all endpoints.
    fn path(&self) -> Uri {
        let Prepared { head, parsed, .. } = self.request;
        let detected = head.endpoint.is_none().then(|| parsed.endpoint.uri());
        detected.flatten().unwrap_or_else(|| head.uri.clone())
    }

    /// The request to one worker. The trace context is a child of `span`.
    pub(crate) fn engine_request(&self, worker: &Worker, span: &tracing::Span, body: Bytes) -> EngineRequest {
        let head = &self.request.head;
        let trace = self.exchange.trace;
        let mut remove = Vec::new();
        let mut set = HeaderMap::new();
        if self.exchange.is_recorded && self.is_repeated {
            propagation::inject(&mut set, propagation::outgoing_notable(span, trace));
        } else if self.exchange.is_recorded {
            propagation::inject(&mut set, propagation::outgoing(span, trace));
        } else if head.headers.contains_key(propagation::TRACEPARENT) {
            // The header is malformed. Without the header, an engine starts a new trace.
            remove.push(propagation::TRACEPARENT);
        }
        if self.request.parsed.tenant.is_some() {
            // The client's key identified the tenant, and isn't the engine's.
            remove.extend([header::AUTHORIZATION, API_KEY]);
            remove.extend(
                FURTHER_KEYS
                    .iter()
                    .filter(|name| head.headers.contains_key(*name))
                    .cloned(),
            );
        }
        if self.exchange.engines_check_keys
            && self.request.parsed.tenant.is_none()
            && let Some(class) = head.headers.get(CLASS)
        {
            // That router gets the client's key, so it decides which classes the client may name.
            set.insert(CLASS, class.clone());
        }
        if let Some(names) = &self.request.parsed.own_names {
            names.edit_headers(&mut remove, &mut set);
        }
        if self.request.parsed.tenant.is_some() || matches!(head.clearance, Clearance::Approved(_)) {
            set.extend(worker.engine.key.header().map(|key| (header::AUTHORIZATION, key)));
        }
        if self.request.parsed.priority.is_some() {
            let header_of = |dialect: &Dialect| dialect.accepts.priority_header.map(HeaderName::from_static);
            remove.extend(EngineType::configurable().map(dialect).filter_map(header_of));
            if !self.request.parsed.endpoint.api().takes_extra_members
                && let Some(priority) = self.priority_at(worker)
                && let Some(name) = header_of(worker.dialect())
                && let Ok(value) = priority.try_into()
            {
                set.insert(name, value);
            }
        }
        worker.engine.edits.want(|| self.wanted_edits(worker));
        if let Some(rank) = worker.rank_header() {
            set.insert(DATA_PARALLEL_RANK, rank.into());
        }
        EngineRequest {
            origin: worker.engine.origin.clone(),
            method: head.method.clone(),
            path: self.path(),
            remove,
            set,
            body,
        }
    }

    /// Completes the span of a request to an engine, by OpenTelemetry's conventions for HTTP clients.
    pub(crate) fn record(&self, span: &tracing::Span, worker: &Worker, status: Result<u16, Failure>) {
        let failed = status.as_ref().map_or(true, |status| *status >= 400);
        propagation::annotate(span, failed, || {
            let origin = &worker.engine.origin;
            let mut attributes = vec![
                KeyValue::new("http.request.method", self.request.head.method.as_str().to_owned()),
                KeyValue::new("url.full", format!("{}{}", worker.engine.url, self.path().path())),
                KeyValue::new("server.address", origin.hostname().to_owned()),
                KeyValue::new("gen_ai.provider.name", worker.protocols().as_str()),
            ];
            attributes.extend(origin.port().map(|port| KeyValue::new("server.port", i64::from(port))));
            match status {
                Ok(status) => {
                    attributes.push(KeyValue::new("http.response.status_code", i64::from(status)));
                    attributes.extend(failed.then(|| KeyValue::new("error.type", status.to_string())));
                }
                Err(error) => attributes.push(KeyValue::new("error.type", error.as_str())),
            }
            attributes
        });
    }
}
