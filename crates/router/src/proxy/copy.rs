//! Sends a copy of a turn that stays on a draining worker to another worker, which computes the prompt and one token.

use std::time::Duration;

use cairn_routing::{AttemptResult, Plan};

use super::forward::{self, Recipient};
use super::state::Proxy;
use crate::api::Endpoint;
use crate::headers::REQUEST_ID;
use crate::metrics::Reason;
use crate::metrics::features::Feature;
use crate::pipeline::choose::Chosen;
use crate::pipeline::prepare::Prepared;
use crate::pipeline::send::Attempt;
use crate::pipeline::track::Exchange;

/// Longest time for a copy: more than any prefill of an idle worker.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Most bytes of the copy's response that are read. One token needs few, unless the client wants the prompt echoed.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

impl Proxy {
    /// Sends the copy that `chosen` has reserved, if any. The client's request neither waits for nor depends on the
    /// copy.
    pub(crate) fn send_copy(&self, request: &Prepared, chosen: &mut Chosen, exchange: &Exchange) {
        let Some(reservation) = chosen.copy.take() else { return };
        let attempt = Attempt {
            request,
            exchange,
            fleet: &chosen.fleet,
            is_repeated: false,
            split: None,
        };
        let Some(Plan::Whole { worker }) = reservation.plan() else {
            return;
        };
        let Ok(worker) = attempt.worker(worker) else { return };
        let endpoint = request.parsed.endpoint;
        if !endpoint.api().generates {
            return;
        }
        let mut edits = attempt.edits(worker);
        edits.end_after_prefill(endpoint);
        edits.removes_ids = true;
        let has_thinking_budget = match endpoint {
            Endpoint::Messages => true,
            Endpoint::Chat
            | Endpoint::Completions
            | Endpoint::Responses
            | Endpoint::Generate
            | Endpoint::Embeddings
            | Endpoint::Tokens
            | Endpoint::Other => false,
        };
        if has_thinking_budget
            && worker.dialect().accepts.checks_thinking_budget
            && request.body.value("thinking")["type"] == "enabled"
        {
            edits.replaced.push(("thinking", "null".into()));
        }
        let Ok(edited) = attempt.edit(&edits) else { return };
        let span = tracing::info_span!("copy", otel.kind = "client", worker = worker.name());
        let mut copy = attempt.engine_request(worker, &span, edited.body);
        // Engines reject two requests with the same id, and a retry of the turn may go there too.
        copy.remove.push(REQUEST_ID);
        let upstream = self.upstream.clone();
        let headers = request.head.headers.clone();
        let copies = self.metrics.hand_over_copies.clone();
        let features = self.metrics.features.clone();
        tokio::spawn(async move {
            let computed = async {
                let response = forward::send(&upstream, copy, Recipient::router(&headers)).await.ok();
                let response = response.filter(|response| response.head.status.is_success())?;
                response.read_all(RESPONSE_BYTES_MAX).await.ok()
            };
            // A failure blames no engine: clients' own requests show soon enough whether the engine has a fault.
            let (ending, reason) = match tokio::time::timeout(TIMEOUT, computed).await {
                Ok(Some(_)) => (AttemptResult::Done { cached_tokens: None }, "done"),
                Ok(None) | Err(_) => (AttemptResult::Refused, "failed"),
            };
            reservation.finish(ending, None);
            copies.get_or_create(&Reason { reason }).inc();
            features.count(Feature::HandOver, ending != AttemptResult::Refused);
            drop(span);
        });
    }
}
