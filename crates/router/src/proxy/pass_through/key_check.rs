//! Probes whether the other router serves a caller, using the caller's path, model and headers, and a prompt of one
//! token.
//!
//! Ids in headers would make each request a new caller. So a request has up to three candidates: the caller with any
//! value in all id headers, with any value in those whose value is new, and with the request's own values. The first two
//! are approved only by a check with made-up values (ADR 39).

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_routing::ExchangeEnd;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use http_body_util::{BodyExt, Limited};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::send::Sender;
use super::sighting::{self, is_of_a_model};
use crate::api::Endpoint;
use crate::fleet::engine_request::EngineRequest;
use crate::fleet::other_routers::OtherRouter;
use crate::fleet::other_routers::approvals::Verdict;
use crate::fleet::other_routers::caller::Caller;
use crate::headers::REQUEST_ID;
use crate::output::reader::{Expected, ResponseReader};
use crate::trial::Rejection;

/// A check that takes longer has no result.
const TIMEOUT: Duration = Duration::from_secs(10);
/// These statuses say nothing about the caller. Any other may reject a key: LiteLLM without a database uses 400 and 500.
const OUTAGE_STATUSES: [u16; 3] = [502, 503, 504];
/// Largest response: an embedding of the largest models has a tenth of this size.
const RESPONSE_BYTES_MAX: usize = 2 << 20;
/// A made-up value has 16 digits, so that tracers can read it as a decimal or a hexadecimal id.
const MADE_UP: std::ops::Range<u64> = 10u64.pow(15)..10u64.pow(16);

/// The request of a client, without its body.
pub(super) struct KeyCheck<'a> {
    router: &'a Arc<OtherRouter>,
    endpoint: Endpoint,
    target: Uri,
    model: Option<&'a str>,
    headers: &'a HeaderMap,
    /// From the widest to the narrowest. The last one has the request's own values.
    candidates: Vec<Candidate>,
    /// The candidate that keeps a lasting id, such as that of a user.
    lasting: Option<usize>,
}

/// A caller that a request belongs to.
struct Candidate {
    caller: Caller,
    /// The headers that may have any value.
    ids: HashSet<HeaderName>,
}

impl<'a> KeyCheck<'a> {
    pub(super) fn new(
        router: &'a Arc<OtherRouter>,
        endpoint: Endpoint,
        target: Uri,
        model: Option<&'a str>,
        headers: &'a HeaderMap,
    ) -> Self {
        let ids = router.id_headers.find(headers, Instant::now());
        let mut sets = vec![ids.all, ids.new, HashSet::new()];
        sets.dedup();
        let candidates = sets.into_iter().map(|ids| Candidate {
            caller: Caller::with_any_value(&target, model, headers, &ids),
            ids,
        });
        Self {
            candidates: candidates.collect(),
            // A lasting value isn't new, so the first two sets differ.
            lasting: ids.has_lasting.then_some(1),
            router,
            endpoint,
            target,
            model,
            headers,
        }
    }

    /// Whether Cairn may route the client's request. Waits for the other router, unless that has just served the caller.
    pub(super) async fn passes(&self, sender: &Sender) -> bool {
        let approvals = &self.router.approvals;
        let is_fresh = |candidate: &Candidate| approvals.is_fresh(candidate.caller, Instant::now());
        let is_rejected =
            |candidate: &Candidate| approvals.verdict(candidate.caller, Instant::now()) == Some(Verdict::Rejected);
        if self.endpoint == Endpoint::Other {
            return self.candidates.iter().any(is_fresh);
        }
        if let Some(lasting) = self.lasting {
            self.renew(sender, &self.candidates[lasting]);
        }
        let settled = self.candidates.iter().rposition(|it| is_fresh(it) || is_rejected(it));
        for candidate in &self.candidates[settled.unwrap_or(0)..] {
            if let Some((until, ended)) = self.renew(sender, candidate) {
                // Without a result, the caller's earlier requests decide.
                let _ = tokio::time::timeout_at(until.into(), ended.cancelled()).await;
            }
            if !is_rejected(candidate) {
                break;
            }
        }
        self.admit()
    }

    /// Like [`Self::is_approved`], for a request that Cairn then routes.
    pub(super) fn admit(&self) -> bool {
        let is_approved = self.is_approved();
        if is_approved {
            self.router.id_headers.learn(self.headers, Instant::now());
        }
        is_approved
    }

    /// Whether earlier requests and checks have approved the caller.
    pub(super) fn is_approved(&self) -> bool {
        self.approves(&self.candidates)
    }

    /// The other router has accepted the request. That approves no other ids, so a check prepares for an outage.
    pub(super) fn accepted(&self, sender: &Sender) {
        self.router.id_headers.learn(self.headers, Instant::now());
        if self.endpoint != Endpoint::Other && !self.approves(self.wider()) {
            for candidate in self.wider() {
                self.renew(sender, candidate);
            }
        }
    }

    /// The callers that the request shares with requests that have other ids. A rejection of the request counts for them too.
    pub(super) fn wider_callers(&self) -> impl Iterator<Item = Caller> {
        self.wider().iter().map(|candidate| candidate.caller)
    }

    fn wider(&self) -> &[Candidate] {
        &self.candidates[..self.candidates.len() - 1]
    }

    /// The narrowest candidate with a verdict decides.
    fn approves(&self, candidates: &[Candidate]) -> bool {
        let verdict = |candidate: &Candidate| self.router.approvals.verdict(candidate.caller, Instant::now());
        candidates.iter().rev().find_map(verdict) == Some(Verdict::Approved)
    }

    /// Starts a check if one is due. Returns the deadline and the end of a check, if the candidate depends on its result.
    fn renew(&self, sender: &Sender, candidate: &Candidate) -> Option<(Instant, CancellationToken)> {
        let renewal = self.router.approvals.renew(candidate.caller, Instant::now());
        if let Some(running) = renewal.start {
            let checking = tokio::time::timeout(TIMEOUT, self.run(sender.clone(), candidate));
            tokio::spawn(async move { drop((checking.await, running)) });
        }
        renewal.wait
    }

    /// Sends the check, and records the result.
    fn run(&self, sender: Sender, candidate: &Candidate) -> impl Future<Output = Option<()>> + use<> {
        let router = Arc::clone(self.router);
        let request = self.request();
        let caller = candidate.caller;
        let mut headers = self.headers.clone();
        for name in &candidate.ids {
            headers.insert(name, rand::random_range(MADE_UP).into());
        }
        async move {
            let sent = Instant::now();
            sender.metrics.key_checks.inc();
            let (head, body) = sender
                .send(&router, &request, &headers, None)
                .await
                .ok()?
                .ok()?
                .into_parts();
            let rejection = sighting::rejection(&router, caller, head.status, &head.headers);
            let mut reader = ResponseReader::new(Expected::ANYTHING, head.status, &head.headers);
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
            reader.push(body.unwrap_or_default().to_bytes());
            reader.end(ExchangeEnd::Complete);
            if is_of_a_model(&reader) {
                router.approvals.served(caller, sent);
            } else if !OUTAGE_STATUSES.contains(&head.status.as_u16()) {
                router
                    .approvals
                    .rejected(caller, rejection == Some(Rejection::Caller), Instant::now());
            }
            Some(())
        }
    }

    fn request(&self) -> EngineRequest {
        let id = HeaderValue::try_from(format!("cairn-key-check-{:016x}", rand::random::<u64>()));
        EngineRequest {
            origin: self.router.origin.clone(),
            method: Method::POST,
            path: self.target.clone(),
            // With the same idempotency key, the client's own request could get the response of the check.
            remove: vec![
                HeaderName::from_static("idempotency-key"),
                cairn_telemetry::propagation::TRACEPARENT,
            ],
            set: HeaderMap::from_iter([
                (header::CONTENT_TYPE, HeaderValue::from_static("application/json")),
                (REQUEST_ID, id.expect("hex digits are a valid header value")),
            ]),
            body: Bytes::from(body_of(self.endpoint, self.model)),
        }
    }
}

/// The smallest body that shows whether the other router serves a client.
fn body_of(endpoint: Endpoint, model: Option<&str>) -> String {
    let members = endpoint.api().smallest_body;
    match model {
        Some(model) => format!(r#"{{{members},"model":{}}}"#, json!(model)),
        None => format!("{{{members}}}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_checks_are_golden() {
        let lines =
            Endpoint::named().map(|of| format!("{of:?}\n  {}\n  {}\n", body_of(of, Some("m")), body_of(of, None)));
        cairn_testkit::golden("tests/golden/key_checks.txt", String::from_iter(lines));
    }
}
