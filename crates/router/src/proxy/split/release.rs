//! Frees the blocks that a vLLM prefill engine keeps for a decode request that never took place.
//!
//! Only a decode engine can release the blocks, over the connector. vLLM does so for each request with transfer
//! parameters that is rejected after parsing. A body with an invalid value releases nothing: the router then sends a
//! request that is valid, but for a model that doesn't exist.

use std::time::Duration;

use bytes::Bytes;
use cairn_index::Role;
use cairn_routing::{AttemptResult, Failure};
use http::{Method, Uri};

use crate::fleet::Fleet;
use crate::fleet::engines::Health;
use crate::fleet::pool::Worker;
use crate::pipeline::send::Attempt;
use crate::proxy::forward::{self, Outcome, Recipient, ending_of};
use crate::upstream::Upstream;

/// Name of a model that no engine has.
const NO_MODEL: &str = "cairn:release-kv-blocks";
/// Part of vLLM's message for a body that the parser rejects.
const PARSER_ERROR: &[u8] = b" validation error";
/// Maximum time for the request.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The blocks that a prefill engine keeps, as the `kv_transfer_params` of the decode request.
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

    /// Whether to release the blocks after the decode engine has rejected the request with `outcome`.
    fn outlive(&self, outcome: &Outcome) -> bool {
        let is_unparsed = |body: &[u8]| memchr::memmem::find(body, PARSER_ERROR).is_some();
        match self {
            Self::Reported(_) => true,
            Self::Mooncake(_) => outcome.sent.as_ref().is_ok_and(|response| is_unparsed(&response.first)),
        }
    }
}

/// Frees the blocks of a prefill that the decode engine didn't fetch.
pub(super) fn release_if_unused(
    upstream: &Upstream,
    decode: &Worker,
    attempt: &Attempt<'_>,
    blocks: &Blocks,
    outcome: &Outcome,
) {
    let messenger = match ending_of(&outcome.sent) {
        Some(
            AttemptResult::Refused
            | AttemptResult::Failed(Failure::Overloaded { .. } | Failure::NotFound | Failure::TooLong),
        ) if blocks.outlive(outcome) => decode,
        Some(AttemptResult::Failed(Failure::Unreachable)) => match other_decode_worker(attempt.fleet, decode) {
            Some(other) => other,
            // The blocks stay until the prefill engine's timeout.
            None => return,
        },
        // The engine may have fetched or released the blocks, which then belong to other requests.
        Some(_) | None => return,
    };
    let params = blocks.params();
    let body = format!(r#"{{"model":"{NO_MODEL}","prompt":[0],"max_tokens":1,"kv_transfer_params":{params}}}"#);
    let mut request = attempt.engine_request(messenger, &tracing::Span::none(), Bytes::from(body));
    request.method = Method::POST;
    request.path = Uri::from_static("/v1/completions");
    let (upstream, headers) = (upstream.clone(), attempt.request.head.headers.clone());
    tokio::spawn(async move {
        // The response says that the model doesn't exist.
        let to = Recipient::router(&headers);
        let _ = tokio::time::timeout(TIMEOUT, forward::send(&upstream, request, to)).await;
    });
}

fn other_decode_worker<'a>(fleet: &'a Fleet, decode: &Worker) -> Option<&'a Worker> {
    let (pool, _) = fleet.worker(decode.id)?;
    let usable = |worker: &&Worker| {
        worker.spec.role == Role::Decode
            && worker.engine.url != decode.engine.url
            && worker.engine.health() == Health::Healthy
    };
    pool.workers.iter().find(usable)
}
