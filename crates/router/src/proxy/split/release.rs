//! Frees the blocks that a vLLM prefill engine keeps for a decode request that never took place.
//!
//! Only a decode engine can release the blocks, over the connector. vLLM does so for each request with transfer
//! parameters that is rejected after parsing. A body with an invalid value releases nothing: the router then sends a
//! request that is valid, but for a model that doesn't exist.

use std::time::Duration;

use bytes::Bytes;
use cairn_index::Role;
use cairn_routing::{AttemptResult, Failure};
use http::{HeaderMap, Method, Uri};

use crate::fleet::Fleet;
use crate::fleet::engine_request::EngineRequest;
use crate::fleet::engines::Health;
use crate::fleet::pool::Worker;
use crate::pipeline::send::Attempt;
use crate::proxy::forward::{self, Recipient, Sent, ending_of};
use crate::upstream::Upstream;

/// Name of a model that no engine has.
const NO_MODEL: &str = "cairn:release-kv-blocks";
/// Part of vLLM's message for a body that the parser rejects.
const PARSER_ERROR: &[u8] = b" validation error";
/// Maximum time for the request.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The blocks that a prefill engine keeps, as the `kv_transfer_params` of the decode request.
#[derive(Clone)]
pub(super) enum Blocks {
    /// The engine has returned the parameters. A second release does no harm.
    Reported(String),
    /// The router has made the parameters. A second release would wait for the blocks for minutes, in one of the few
    /// tasks that send blocks.
    Mooncake(String),
}

impl Blocks {
    pub(super) fn params(&self) -> &str {
        match self {
            Self::Reported(params) | Self::Mooncake(params) => params,
        }
    }

    /// Whether to release the blocks after the decode engine has rejected the request with `sent`.
    fn outlive(&self, sent: &Sent) -> bool {
        let is_unparsed = |body: &[u8]| memchr::memmem::find(body, PARSER_ERROR).is_some();
        match self {
            Self::Reported(_) => true,
            Self::Mooncake(_) => sent.as_ref().is_ok_and(|response| is_unparsed(&response.first)),
        }
    }
}

/// Whether a decode request has ended without being served.
pub(super) fn may_be_unused(sent: &Sent) -> bool {
    matches!(ending_of(sent), Some(AttemptResult::Refused | AttemptResult::Failed(_)))
}

/// The request that frees blocks. It borrows nothing, so it can outlive the client's request.
pub(super) struct Release {
    upstream: Upstream,
    headers: HeaderMap,
    to_decode: EngineRequest,
    /// For another decode engine, if the pool has one.
    to_other: Option<EngineRequest>,
}

impl Release {
    /// For the blocks that `decode` should fetch.
    pub(super) fn new(upstream: &Upstream, decode: &Worker, attempt: &Attempt<'_>) -> Self {
        let to = |worker| EngineRequest {
            method: Method::POST,
            path: Uri::from_static("/v1/completions"),
            ..attempt.engine_request(worker, &tracing::Span::none(), Bytes::new())
        };
        Self {
            upstream: upstream.clone(),
            headers: attempt.request.head.headers.clone(),
            to_decode: to(decode),
            to_other: other_decode_worker(attempt.fleet, decode).map(to),
        }
    }

    /// Frees the blocks if the decode request, whose result is `sent`, didn't fetch them.
    pub(super) fn send_if_unused(mut self, blocks: &Blocks, sent: &Sent) {
        match ending_of(sent) {
            Some(
                AttemptResult::Refused
                | AttemptResult::Failed(Failure::Overloaded { .. } | Failure::NotFound | Failure::TooLong),
            ) if blocks.outlive(sent) => self.send(blocks),
            Some(AttemptResult::Failed(Failure::Unreachable)) => {
                // Without another engine, the blocks stay until the prefill engine's timeout.
                if let Some(other) = self.to_other.take() {
                    self.to_decode = other;
                    self.send(blocks);
                }
            }
            // The engine may have fetched or released the blocks, which then belong to other requests.
            Some(_) | None => {}
        }
    }

    /// Frees blocks that no decode request has named.
    pub(super) fn send(mut self, blocks: &Blocks) {
        let params = blocks.params();
        let body = format!(r#"{{"model":"{NO_MODEL}","prompt":[0],"max_tokens":1,"kv_transfer_params":{params}}}"#);
        self.to_decode.body = Bytes::from(body);
        tokio::spawn(async move {
            // The response says that the model doesn't exist.
            let to = Recipient::router(&self.headers);
            let _ = tokio::time::timeout(TIMEOUT, forward::send(&self.upstream, self.to_decode, to)).await;
        });
    }
}

fn other_decode_worker<'a>(fleet: &'a Fleet, decode: &Worker) -> Option<&'a Worker> {
    let (pool, _) = fleet.worker(decode.id)?;
    let usable = |worker: &&Worker| {
        worker.spec.role == Role::Decode
            && worker.engine.url != decode.engine.url
            && worker.shares_domain(decode)
            && worker.engine.health() == Health::Healthy
    };
    pool.workers.iter().find(usable)
}
