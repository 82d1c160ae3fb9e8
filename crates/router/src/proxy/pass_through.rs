//! Passes requests through to another router: during a migration, and in that router's slices of a trial.
//!
//! Cairn reads such a request only to measure it, and never rejects it for what it finds. If the other router doesn't respond,
//! Cairn routes the request itself, and a finding says so.

mod request;
pub(crate) mod response;

use std::sync::Arc;

use cairn_telemetry::{KeyValue, propagation};
use http::{Response, StatusCode, header};
use tracing::Instrument;

use super::Proxy;
use super::forward::send_head;
use super::upload::Upload;
use super::upstream::{EngineBody, RequestBody, UpstreamError};
use crate::error::ApiError;
use crate::fleet::Fleet;
use crate::fleet::other_routers::OtherRouter;
use crate::fleet::pool::Pool;
use crate::front::routes::{Route, route};
use crate::metrics::Reason;
use crate::pipeline::admit::body_memory::HeldBody;
use crate::pipeline::choose::policies;
use crate::pipeline::prepare::{Parsed, RequestHead, scan};
use crate::pipeline::send::engine_request::EngineRequest;
use crate::pipeline::track::Exchange;
use response::{Passed, PassedResponse};

impl Proxy {
    /// The other router's response; `None` if Cairn routes the request. `upload` is the whole body, if `held` is only its start.
    pub(crate) async fn pass_through(
        &self,
        head: &RequestHead,
        held: &HeldBody,
        mut upload: Option<&mut Upload<'_>>,
        exchange: &mut Exchange,
    ) -> Result<Option<Response<Box<PassedResponse>>>, ApiError> {
        let (preparer, fleet) = (&self.preparer, self.preparer.cluster.fleet());
        let body = scan(head, &held.bytes).ok();
        let mut parsed = body.as_ref().and_then(|body| Some(preparer.parse(head, body).ok()?.0));
        let pool = parsed.as_ref().and_then(|parsed| pool_of(parsed, &fleet));
        if let Some((parsed, pool)) = parsed.as_mut().zip(pool) {
            preparer.join_pool(parsed, &pool.name, head, Some(&mut exchange.journal));
        }
        let Some(router) = self.recipient(&fleet, pool, parsed.as_ref()) else {
            return Ok(None);
        };
        if self.preparer.cluster.other_routers.has_looped(&head.headers) {
            self.take_back(router, "loop", "it sends requests back to this router", exchange);
            return Ok(None);
        }
        if let Some((parsed, pool)) = parsed.as_ref().zip(pool) {
            self.waiting_room.time(exchange, &pool.name, head, parsed);
        }
        exchange.journal.passed_through();
        let span = tracing::info_span!("forward", otel.kind = "client");
        let known = body.as_ref().zip(parsed.as_ref()).zip(pool);
        let known = known.map(|((body, parsed), pool)| request::Known { body, parsed, pool });
        let (mut request, strip_usage) = request::build(head, held, known, exchange, router, &span)?;
        let earlier = head.headers.get_all(header::VIA).iter();
        for via in earlier.chain([&preparer.cluster.other_routers.via]) {
            request.set.append(header::VIA, via.clone());
        }
        let sending = async {
            tokio::select! {
                biased;
                () = router.frozen(&self.upstream), if preparer.config.frozen_after_ms > 0 => Ok(Err(UpstreamError::Stalled)),
                sent = self.send_to_router(request, head, upload.as_deref_mut()) => sent,
            }
        };
        // The prompt is tokenized meanwhile, so the other router's times don't include that.
        let reading = async {
            preparer
                .measure(&fleet, head, body.as_ref()?, &mut exchange.journal)
                .await
        };
        let (sent, read) = tokio::join!(biased; sending.instrument(span.clone()), reading);
        let sent = sent?;
        annotate(&span, head, router, sent.as_ref().ok().map(Response::status));
        let can_repeat = !upload.is_some_and(|upload| upload.has_begun());
        let names_stored = parsed.as_ref().is_some_and(|parsed| parsed.stored.is_some());
        match sent {
            // The other router may not know which engine has the response.
            Ok(response) if names_stored && response.status() == StatusCode::NOT_FOUND && can_repeat => {
                exchange.journal.taken_back(false);
                Ok(None)
            }
            Ok(response) => {
                self.count_passed("passed");
                let passed = Passed {
                    head,
                    parsed: parsed.as_ref(),
                    read,
                    router,
                    strip_usage,
                };
                Ok(Some(PassedResponse::start(&self.tracker, exchange, passed, response)))
            }
            Err(error @ UpstreamError::Connect(_)) if can_repeat => {
                self.take_back(router, "unreachable", error.reason(), exchange);
                Ok(None)
            }
            Err(error) if can_repeat && route(&head.method, head.uri.path()) != Route::Administration => {
                let (label, reason) = match &error {
                    UpstreamError::Stalled => ("frozen", "it responds to nothing"),
                    UpstreamError::Connect(reason) | UpstreamError::Broken(reason) => ("broken", reason.as_str()),
                };
                self.take_back(router, label, reason, exchange);
                Ok(None)
            }
            Err(error) => {
                router.fail(error.reason());
                let message = "the router behind this one failed before it sent a response; retry the request";
                Err(ApiError::bad_gateway("pass_through_failed", message))
            }
        }
    }

    /// The router that gets a request; `None` if that is Cairn.
    fn recipient(&self, fleet: &Fleet, pool: Option<&Arc<Pool>>, parsed: Option<&Parsed>) -> Option<&Arc<OtherRouter>> {
        let config = &self.preparer.config;
        let Some((pool, parsed)) = pool.zip(parsed) else {
            // The other router may accept a body or a model that Cairn doesn't know. But only Cairn can check a tenant.
            let only = fleet.only_pool();
            let passes = only.map_or(config.policy == crate::PASS_THROUGH, |pool| {
                policies::passes_through(config, pool)
            });
            let router = self
                .preparer
                .cluster
                .other_routers
                .of(only.map(|pool| pool.name.as_str()));
            return router.filter(|_| passes && !self.preparer.tenants.are_required());
        };
        let router = self.preparer.cluster.other_routers.of(Some(&pool.name))?;
        let in_trial = parsed.trial.as_ref().and_then(|trial| trial.passes_through());
        let by_policy = in_trial.unwrap_or_else(|| policies::passes_through(config, pool));
        // A stored response stays with the router that made it, and only Cairn's ids name an engine.
        let passes = parsed.stored.map_or(by_policy, |stored| stored.engine.is_none());
        if let Some(trial) = parsed.trial.as_ref().filter(|_| passes != by_policy) {
            trial.cross_over();
        }
        passes.then_some(router)
    }

    /// The outer error is the client's.
    async fn send_to_router(
        &self,
        mut request: EngineRequest,
        head: &RequestHead,
        upload: Option<&mut Upload<'_>>,
    ) -> Result<Result<Response<EngineBody>, UpstreamError>, ApiError> {
        let Some(upload) = upload else {
            let body = RequestBody::Whole(http_body_util::Full::new(std::mem::take(&mut request.body)));
            return Ok(send_head(&self.upstream, request, &head.headers, body).await);
        };
        let (body, feed) = upload.body();
        let sending = send_head(&self.upstream, request, &head.headers, RequestBody::Upload(body));
        Ok(upload.pass_on(feed, sending).await?)
    }

    /// Lets Cairn route a request that the other router couldn't take.
    fn take_back(&self, router: &OtherRouter, label: &'static str, reason: &str, exchange: &mut Exchange) {
        if router.fail(reason) {
            tracing::warn!(
                url = router.url,
                reason,
                "passing through failed, so Cairn routes the requests"
            );
        }
        self.count_passed(label);
        exchange.journal.taken_back(true);
    }

    fn count_passed(&self, reason: &'static str) {
        self.metrics.passed_through.get_or_create(&Reason { reason }).inc();
    }
}

/// A request's pool, also while that has no engine.
fn pool_of<'a>(parsed: &Parsed, fleet: &'a Fleet) -> Option<&'a Arc<Pool>> {
    match parsed.target(fleet) {
        Ok(target) => Some(target.pool),
        Err(error) => fleet.pool(&error.pool?),
    }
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
