//! Probes whether the other router serves a caller, using the caller's path, model and headers, and a prompt of one
//! token.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_routing::ExchangeEnd;
use http::{HeaderMap, HeaderValue, Method, Uri, header};
use http_body_util::{BodyExt, Limited};
use serde_json::json;

use super::send::Sender;
use super::sighting::{self, is_of_a_model};
use crate::body::Endpoint;
use crate::fleet::engine_request::EngineRequest;
use crate::fleet::other_routers::OtherRouter;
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

/// The request of a client, without its body.
pub(super) struct KeyCheck<'a> {
    pub router: &'a Arc<OtherRouter>,
    pub endpoint: Endpoint,
    pub target: Uri,
    pub model: Option<&'a str>,
    pub headers: &'a HeaderMap,
}

impl KeyCheck<'_> {
    pub(super) fn caller(&self) -> Caller {
        Caller::of(&self.target, self.model, self.headers)
    }

    /// Whether Cairn may route the client's request. Waits for the other router, unless that has just served the caller.
    pub(super) async fn passes(&self, sender: &Sender) -> bool {
        let (caller, approvals) = (self.caller(), &self.router.approvals);
        if self.endpoint == Endpoint::Other {
            return approvals.is_fresh(caller, Instant::now());
        }
        let renewal = approvals.renew(caller, Instant::now());
        if let Some(running) = renewal.start {
            let checking = tokio::time::timeout(TIMEOUT, self.run(sender.clone(), caller));
            tokio::spawn(async move { drop((checking.await, running)) });
        }
        if let Some((until, ended)) = renewal.wait {
            // Without a result, the caller's earlier requests decide.
            let _ = tokio::time::timeout_at(until.into(), ended.cancelled()).await;
        }
        approvals.is_approved(caller, Instant::now())
    }

    /// Sends the check, and records the result.
    fn run(&self, sender: Sender, caller: Caller) -> impl Future<Output = Option<()>> + use<> {
        let (router, headers, request) = (Arc::clone(self.router), self.headers.clone(), self.request());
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
        let mut body = match self.endpoint {
            Endpoint::Chat | Endpoint::Messages => {
                json!({"messages": [{"role": "user", "content": "1"}], "max_tokens": 1})
            }
            Endpoint::Completions => json!({"prompt": "1", "max_tokens": 1}),
            Endpoint::Responses => json!({"input": "1", "max_output_tokens": 1, "store": false}),
            Endpoint::Generate => json!({"input_ids": [1], "sampling_params": {"max_new_tokens": 1}}),
            Endpoint::Tokens => json!({"token_ids": [1], "sampling_params": {"max_tokens": 1}}),
            Endpoint::Embeddings | Endpoint::Other => json!({"input": "1"}),
        };
        if let Some(model) = self.model {
            body["model"] = model.into();
        }
        let id = HeaderValue::try_from(format!("cairn-key-check-{:016x}", rand::random::<u64>()));
        EngineRequest {
            origin: self.router.origin.clone(),
            method: Method::POST,
            path: self.target.clone(),
            // With the same idempotency key, the client's own request could get the response of the check.
            remove: vec![
                header::HeaderName::from_static("idempotency-key"),
                cairn_telemetry::propagation::TRACEPARENT,
            ],
            set: HeaderMap::from_iter([
                (header::CONTENT_TYPE, HeaderValue::from_static("application/json")),
                (REQUEST_ID, id.expect("hex digits are a valid header value")),
            ]),
            body: Bytes::from(body.to_string()),
        }
    }
}
