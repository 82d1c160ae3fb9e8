//! Passes requests through to another router: during a migration, and in that router's slices of a trial.
//!
//! Cairn reads such a request only for measurement. Cairn routes a request itself in its own turns, and if the other
//! router doesn't respond. In both cases, the caller needs the other router's approval (ADR 39).

mod key_check;
mod listing;
mod recipient;
mod request;
pub(crate) mod response;
mod safety;
mod send;
mod sighting;

use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_telemetry::{KeyValue, propagation};
use http::{Method, Response, StatusCode, Uri, header};
use tracing::Instrument;

use super::Proxy;
use super::upload::Upload;
use crate::api::Endpoint;
use crate::api::routes::{Route, is_other_routers_path, route};
use crate::body::ScannedBody;
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::other_routers::OtherRouter;
use crate::fleet::other_routers::caller::Caller;
use crate::fleet::other_routers::duties::Duty;
use crate::metrics::Reason;
use crate::pipeline::admit::body_memory::HeldBody;
use crate::pipeline::prepare::{Clearance, RequestHead, scan};
use crate::pipeline::track::Exchange;
use crate::pipeline::trials::participant::Participant;
use crate::trial::Rejection;
use crate::upstream::{EngineBody, UpstreamError};
use key_check::KeyCheck;
use request::Known;
use response::{Passed, PassedResponse};
use send::Sender;

/// A trial's report counts the waits for key checks from this length on.
const NOTABLE_WAIT: Duration = Duration::from_millis(10);

/// The router that serves a request.
pub(crate) enum Server {
    OtherRouter(Response<Box<PassedResponse>>),
    Cairn(Clearance),
}

/// A request that the other router may get.
struct Passing<'a> {
    router: &'a Arc<OtherRouter>,
    fleet: &'a Fleet,
    head: &'a RequestHead,
    /// The client's original path and query.
    target: &'a Uri,
    route: Route,
    held: &'a HeldBody,
    /// `None` if the body is invalid, or the path isn't an engine's.
    body: Option<&'a ScannedBody>,
    model: Option<&'a str>,
    known: Option<Known<'a>>,
    /// `None` if Cairn needs no approval.
    check: Option<KeyCheck<'a>>,
}

impl Proxy {
    /// Whether the other router gets the requests for a path that no engine gets.
    pub(crate) fn passes_path(&self, route: Route, path: &str) -> bool {
        let fleet = self.preparer.cluster.fleet();
        recipient::of_the_rest(&self.preparer, &fleet).is_some()
            && (route == Route::Own && recipient::has_all_pools(&self.preparer, &fleet)
                || route == Route::Unknown && is_other_routers_path(path, &self.preparer.config.pass_through_paths))
    }

    /// Notes that Cairn has turned down a path or an origin that the other router may have accepted.
    pub(crate) fn note_turned_down(&self, duty: Duty, example: &str) {
        let example = if duty == Duty::MayServePath {
            sighting::first_segment(example)
        } else {
            example
        };
        if let Some(router) = recipient::of_the_rest(&self.preparer, &self.preparer.cluster.fleet()) {
            router.duties.note(duty, example, Instant::now());
        }
    }

    /// Gives a request to the other router, unless Cairn should and may route the request. `target` is the client's
    /// original path and query. `upload` is the whole body, if `held` is only the start.
    pub(crate) async fn pass_through(
        &self,
        (head, target): (&RequestHead, &Uri),
        held: &HeldBody,
        upload: Option<&mut Upload<'_>>,
        exchange: &mut Exchange,
    ) -> Result<Server, ApiError> {
        let preparer = &self.preparer;
        let fleet = self.preparer.cluster.fleet();
        let route = route(&head.method, head.uri.path());
        let body = match route.reaches_an_engine().then(|| scan(head, &held.bytes)) {
            // Engines can read such a body, so it must not pass without Cairn's checks and edits.
            Some(Err(error)) if error.code == "too_many_values" => return Err(error),
            scanned => scanned.and_then(Result::ok),
        };
        if let Some(body) = &body {
            preparer.admit(head, body, exchange.admitted.as_mut())?;
        }
        let mut parsed = match body.as_ref().map(|body| preparer.parse(head, body)) {
            // A tenant's request would pass without its salt and its own names.
            Some(Err(error)) if preparer.tenants.are_required() => return Err(error),
            parsed => parsed.and_then(|parsed| Some(parsed.ok()?.0)),
        };
        if let Some((parsed, body)) = parsed.as_mut().zip(body.as_ref()) {
            parsed.match_pattern(&fleet, head);
            parsed.check_permission(&fleet, body)?;
        }
        let pool = parsed.as_ref().and_then(|parsed| recipient::pool_of(parsed, &fleet));
        if let Some((parsed, pool)) = parsed.as_mut().zip(pool) {
            preparer.join_pool(parsed, &pool.name, head, Some(&mut exchange.journal));
        }
        let known = body.as_ref().zip(parsed.as_ref()).zip(pool);
        let known = known.map(|((body, parsed), pool)| Known { body, parsed, pool });
        let router = match pool {
            Some(pool) => preparer.cluster.other_routers.of(Some(pool)),
            None if recipient::may_use_the_rest(preparer, &fleet, head, parsed.as_ref()) => {
                recipient::of_the_rest(preparer, &fleet)
            }
            None => None,
        };
        let Some(router) = router else {
            return Ok(Server::Cairn(Clearance::None));
        };
        if preparer.cluster.other_routers.loops.has_looped(&head.headers) {
            self.take_back(router, "loop", "it sends requests back to this router", exchange);
            return Ok(Server::Cairn(Clearance::Looped));
        }
        let guarded = known.filter(|known| preparer.needs_approval(known.pool));
        let passing = Passing {
            router,
            fleet: &fleet,
            head,
            target,
            route,
            held,
            body: body.as_ref(),
            model: parsed.as_ref().and_then(|parsed| parsed.model.as_deref()),
            known,
            check: guarded.map(|known| key_check_of(router, &fleet, head, target, known)),
        };
        if known.is_some_and(|known| !recipient::is_other_routers_turn(preparer, known.pool, known.parsed)) {
            if let Some(clearance) = self.clear(&passing, exchange).await {
                return Ok(Server::Cairn(clearance));
            }
            exchange.journal.trial.iter().for_each(Participant::cross_over);
        }
        if let Some(message) = parsed.as_ref().and_then(recipient::refusal) {
            return Err(ApiError::new(
                http::StatusCode::FORBIDDEN,
                "permission_error",
                "model_not_allowed",
                message,
            ));
        }
        self.pass(&passing, upload, exchange).await
    }

    /// Whether another router gets the requests for models that Cairn doesn't know.
    pub(crate) fn passes_unknown_names(&self) -> bool {
        recipient::of_the_rest(&self.preparer, &self.preparer.cluster.fleet()).is_some()
    }

    /// `None` if the other router doesn't approve the caller.
    async fn clear(&self, passing: &Passing<'_>, exchange: &mut Exchange) -> Option<Clearance> {
        let Some(check) = &passing.check else {
            return Some(passing.clearance_without_check());
        };
        let began = Instant::now();
        let passes = check.passes(&self.sender()).await;
        if let Some(trial) = &exchange.journal.trial
            && began.elapsed() >= NOTABLE_WAIT
        {
            trial.waited_for_key_check(began.elapsed());
        }
        passes.then_some(Clearance::Approved(passing.router.id()))
    }

    async fn pass(
        &self,
        passing: &Passing<'_>,
        mut upload: Option<&mut Upload<'_>>,
        exchange: &mut Exchange,
    ) -> Result<Server, ApiError> {
        let &Passing {
            router, head, known, ..
        } = passing;
        let sender = self.sender();
        let checked = match known {
            Some(known) => Some((known, safety::check(&self.preparer, passing.fleet, head, known)?)),
            None => {
                safety::check_unknown(&self.preparer, passing.fleet, head, passing.held, passing.model)?;
                None
            }
        };
        if let Some(known) = known {
            self.waiting_room.time(exchange, &known.pool.name, head, known.parsed);
        }
        exchange.journal.passed_through();
        let span = tracing::info_span!("forward", otel.kind = "client");
        let (mut request, strip_usage) =
            request::build(&self.preparer, head, passing.held, checked, exchange, router, &span)?;
        request.path = passing.target.clone();
        let sending = sender.send(router, &request, &head.headers, upload.as_deref_mut());
        // The prompt is tokenized meanwhile, so the other router's times don't include that.
        let reading = async {
            self.preparer
                .measure(passing.fleet, head, passing.body?, &mut exchange.journal)
                .await
        };
        let (sent, read) = tokio::join!(biased; sending.instrument(span.clone()), reading);
        let sent = sent?;
        annotate(&span, head, router, sent.as_ref().ok().map(Response::status));
        let can_repeat = !upload.is_some_and(|upload| upload.has_begun());
        let response = match sent {
            Ok(response) => response,
            Err(error) => return self.take_over(passing, &error, can_repeat, exchange).map(Server::Cairn),
        };
        // The other router may have no list of models, or not know which engine has a stored response.
        let may_lack = head.uri.path() == "/v1/models" || known.is_some_and(|known| known.parsed.stored.is_some());
        if may_lack
            && response.status() == StatusCode::NOT_FOUND
            && can_repeat
            && let Some(clearance) = self.clear(passing, exchange).await
        {
            exchange.journal.taken_back(false);
            return Ok(Server::Cairn(clearance));
        }
        self.count_passed("passed");
        if let Some(check) = &passing.check
            && response.status().is_success()
        {
            check.accepted(&sender);
        }
        let caller = Caller::of(passing.target, passing.model, &head.headers);
        if let Some((rejection, trial)) = passing
            .observe(caller, &response, read.is_some())
            .zip(exchange.journal.trial.as_ref())
        {
            trial.rejected(rejection);
        }
        let passed = Passed {
            head,
            parsed: known.map(|known| known.parsed),
            read,
            router,
            caller: (passing.check.is_some() && head.method == Method::POST).then_some(caller),
            strip_usage,
            is_training: passing.fleet.is_training,
        };
        let response = PassedResponse::start(&self.tracker, exchange, passed, response);
        Ok(Server::OtherRouter(PassedResponse::open(response).await))
    }

    /// Lets Cairn route a request that got no response, if the other router has served the caller before.
    fn take_over(
        &self,
        passing: &Passing<'_>,
        error: &UpstreamError,
        can_repeat: bool,
        exchange: &mut Exchange,
    ) -> Result<Clearance, ApiError> {
        let (label, reason) = match error {
            UpstreamError::Connect(reason) => ("unreachable", reason.as_str()),
            UpstreamError::Broken(reason) => ("broken", reason.as_str()),
            UpstreamError::Stalled => ("frozen", "it responds to nothing"),
        };
        let clearance = match &passing.check {
            Some(check) => check.admit().then_some(Clearance::Approved(passing.router.id())),
            // Cairn's status 404 for an alias would keep clients from retrying.
            None if passing.known.is_none() && passing.route != Route::Own => (passing.route.reaches_an_engine()
                && !self.preparer.other_router_checks_keys())
            .then_some(Clearance::None),
            None => Some(passing.clearance_without_check()),
        };
        let may_have_acted = passing.route == Route::Unlisted && label != "unreachable";
        let clearance = if can_repeat && !may_have_acted { clearance } else { None };
        self.take_back(passing.router, clearance.map_or("failed", |_| label), reason, exchange);
        clearance.ok_or_else(|| {
            let message = "the router behind this one failed before it sent a response; retry the request";
            ApiError::bad_gateway("pass_through_failed", message)
        })
    }

    /// Records that the other router couldn't take a request.
    fn take_back(&self, router: &OtherRouter, label: &'static str, reason: &str, exchange: &mut Exchange) {
        if router.fail(reason) {
            tracing::warn!(url = router.url, reason, "passing through failed");
        }
        self.count_passed(label);
        exchange.journal.taken_back(true);
    }

    fn count_passed(&self, reason: &'static str) {
        self.metrics.passed_through.get_or_create(&Reason { reason }).inc();
    }

    fn sender(&self) -> Sender {
        Sender {
            config: Arc::clone(&self.preparer.config),
            cluster: Arc::clone(&self.preparer.cluster),
            upstream: self.upstream.clone(),
            metrics: self.metrics.clone(),
        }
    }
}

impl Passing<'_> {
    /// The clearance of a request that has no `check`.
    fn clearance_without_check(&self) -> Clearance {
        let of_pool = |known: Known<'_>| Clearance::unneeded_for(known.pool);
        self.known.map_or(Clearance::None, of_pool)
    }

    /// Records what the head of a response shows. `is_valid`: Cairn would have routed the request.
    fn observe(&self, caller: Caller, response: &Response<EngineBody>, is_valid: bool) -> Option<Rejection> {
        let status = response.status();
        let now = Instant::now();
        let note = |duty, example| self.router.duties.note(duty, example, now);
        match (self.known, self.model) {
            _ if !status.is_success() => {}
            (Some(known), _) => {
                let key = known.pool.workers.iter().find_map(|worker| worker.engine.key.header());
                if key.is_some_and(|key| self.head.headers.get(header::AUTHORIZATION) != Some(&key)) {
                    note(Duty::AddsEngineKey, "");
                }
            }
            (None, Some(model)) => note(Duty::ServesModel, model),
            (None, None) if self.route == Route::Unknown => {
                note(Duty::ServesPath, sighting::first_segment(self.target.path()))
            }
            (None, None) => {}
        }
        let is_stranger = || self.check.as_ref().is_some_and(|check| !check.is_approved());
        let rejection = sighting::rejection(self.router, caller, status, response.headers())
            .or_else(|| (status == StatusCode::INTERNAL_SERVER_ERROR && is_stranger()).then_some(Rejection::Request))?;
        if rejection == Rejection::Request && is_valid {
            note(Duty::RejectsRequests, status.as_str());
        }
        // Any status may mean a revoked key: LiteLLM uses 400. The caller's next success or key check renews the approval.
        if let Some(check) = &self.check
            && (is_valid || rejection.is_denial())
        {
            for caller in check.wider_callers().chain([caller]) {
                self.router.approvals.rejected(caller, rejection.is_denial(), now);
            }
        }
        Some(rejection)
    }
}

/// Reading or cancelling one of Cairn's stored responses needs the right to create a response. A name that a pattern has taken needs the
/// right to the model that serves it.
fn key_check_of<'a>(
    router: &'a Arc<OtherRouter>,
    fleet: &'a Fleet,
    head: &'a RequestHead,
    target: &Uri,
    known: Known<'a>,
) -> KeyCheck<'a> {
    let Known { parsed, pool, .. } = known;
    let pools_model = pool.models.first().map(String::as_str);
    let is_own = parsed.stored.is_some_and(|stored| stored.engine.is_some());
    let (endpoint, target, model) = if parsed.endpoint == Endpoint::Other && is_own {
        (Endpoint::Responses, Uri::from_static("/v1/responses"), pools_model)
    } else if let Some(pattern) = &parsed.pattern {
        let served = fleet.model(pattern).filter(|served| !served.is_pool_name);
        let model = served.and_then(|served| served.name.or(served.adapter));
        (parsed.endpoint, target.clone(), model.or(pools_model))
    } else {
        (parsed.endpoint, target.clone(), parsed.model.as_deref())
    };
    KeyCheck::new(router, endpoint, target, model, &head.headers)
}

/// Completes the span of a request to the other router. `status` is `None` if that sent no response.
fn annotate(span: &tracing::Span, head: &RequestHead, router: &OtherRouter, status: Option<StatusCode>) {
    let has_failed = status.is_none_or(|status| status.as_u16() >= 400);
    propagation::annotate(span, has_failed, || {
        let error = status.map_or("no_response".to_owned(), |status| status.as_u16().to_string());
        let all = [
            Some(KeyValue::new("http.request.method", head.method.as_str().to_owned())),
            Some(KeyValue::new("url.full", format!("{}{}", router.url, head.uri.path()))),
            Some(KeyValue::new("server.address", router.origin.hostname().to_owned())),
            (router.origin.port()).map(|port| KeyValue::new("server.port", i64::from(port))),
            status.map(|status| KeyValue::new("http.response.status_code", i64::from(status.as_u16()))),
            has_failed.then(|| KeyValue::new("error.type", error)),
        ];
        all.into_iter().flatten().collect::<Vec<_>>()
    });
}
