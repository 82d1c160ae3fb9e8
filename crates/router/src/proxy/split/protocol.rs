//! The common interface of all engine types' disaggregation protocols.

use std::time::Duration;

use bytes::Bytes;
use cairn_routing::AttemptResult;

use crate::error::ApiError;
use crate::fleet::pool::Worker;
use crate::output::reader::Expected;
use crate::pipeline::choose::reservation::Reservation;
use crate::pipeline::send::Attempt;
use crate::pipeline::track::decode_span::DecodeSpan;
use crate::proxy::forward::{Outcome, Recipient, Sent, StartedResponse, ending_of, status_of};
use crate::upstream::{Upstream, UpstreamError};

/// Largest accepted response of a prefill engine: the block ids of a long prompt and one token.
const PREFILL_BYTES_MAX: usize = 8 << 20;
/// Maximum time for a prefill, including the time in the engine's queue.
pub(super) const PREFILL_TIMEOUT: Duration = Duration::from_secs(600);

/// The workers of a disaggregated request.
pub(super) struct Pair<'a> {
    /// Computes the prompt.
    pub prefill: &'a Worker,
    /// Generates the output.
    pub decode: &'a Worker,
}

/// How engines of one type serve a disaggregated request.
pub(super) trait SplitProtocol {
    /// Sends the requests to both engines and waits for the first bytes of the response. Also returns the result's
    /// label value in metrics.
    async fn run(
        upstream: &Upstream,
        pair: Pair<'_>,
        attempt: &Attempt<'_>,
        reservation: &Reservation,
    ) -> Result<(Outcome, &'static str), ApiError>;
}

/// The recipient of a response within an attempt.
pub(super) fn recipient<'a>(attempt: &Attempt<'a>, expected: Expected, reservation: &'a Reservation) -> Recipient<'a> {
    Recipient {
        headers: &attempt.request.head.headers,
        expected,
        reservation: Some(reservation),
        records: false,
    }
}

/// The outcome of the request to the decode `worker`.
pub(super) fn decoded(attempt: &Attempt<'_>, worker: &Worker, sent: Sent, span: Box<DecodeSpan>) -> Outcome {
    attempt.record(&span.span, worker, status_of(&sent));
    Outcome {
        worker: worker.id,
        // The span of a failed attempt ends now, because the next attempt may have to wait.
        decode_span: matches!(ending_of(&sent), None | Some(AttemptResult::Done { .. })).then_some(span),
        sent,
    }
}

/// Reads the whole body of a prefill engine's response.
pub(super) async fn read_body(response: StartedResponse) -> Result<Bytes, UpstreamError> {
    response.read_all(PREFILL_BYTES_MAX).await
}
