//! Disaggregated requests: a prefill engine computes the prompt, and a decode engine fetches the KV blocks and
//! generates the output.
//!
//! How the blocks get from one engine to the other depends on the engine type: see [`vllm`] and [`sglang`]. Both
//! engines' requests belong to one future, so a client that disconnects or an engine that fails ends both. On vLLM,
//! [`hand_over`] delays that until the decode engine can free the prefill's blocks.

mod hand_over;
mod mooncake;
mod protocol;
mod redaction;
mod release;
mod sglang;
mod side_channel;
mod vllm;

use cairn_facts::SplitKind;
use cairn_index::WorkerId;

use crate::error::ApiError;
use crate::metrics::features::Feature;
use crate::metrics::{Metrics, Reason};
use crate::pipeline::choose::reservation::Reservation;
use crate::pipeline::send::{Attempt, Split};
use crate::proxy::forward::Outcome;
use crate::upstream::Upstream;

use protocol::{Pair, SplitProtocol};
use sglang::Sglang;
use vllm::Vllm;

/// Serves a request with a prefill and a decode worker, up to the first bytes of the response. The prefill engine's
/// type determines the protocol.
pub(crate) async fn run(
    upstream: &Upstream,
    metrics: &Metrics,
    (prefill, decode): (WorkerId, WorkerId),
    attempt: &Attempt<'_>,
    reservation: &Reservation,
) -> Result<Outcome, ApiError> {
    let split = Some(Split {
        workers: [prefill, decode],
        has_one_body: false,
    });
    let attempt = &Attempt { split, ..*attempt };
    let pair = Pair {
        prefill: attempt.worker(prefill)?,
        decode: attempt.worker(decode)?,
    };
    let (outcome, reason) = match pair.prefill.dialect().split {
        Some(SplitKind::TransferParams) => Vllm::run(upstream, pair, attempt, reservation).await?,
        Some(SplitKind::BootstrapRoom) => Sglang::run(upstream, pair, attempt, reservation).await?,
        None => {
            let message = "the chosen prefill engine can't take a part of a request; give it the role `both`";
            return Err(ApiError::unavailable("no_engine", message));
        }
    };
    if matches!(reason, "done" | "no_transfer") {
        metrics.features.count(Feature::Transfer, reason == "done");
    }
    if reason == "done" {
        reservation.count_split_in(&metrics.splits);
    } else {
        metrics.splits.get_or_create(&Reason { reason }).inc();
    }
    Ok(outcome)
}
