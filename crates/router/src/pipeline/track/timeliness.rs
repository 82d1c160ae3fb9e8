//! Judges and counts whether a request has met the SLOs. Latency counts from the arrival, and includes all waits and
//! attempts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::StatusCode;

use crate::metrics::targets::{Outcome, TargetMetrics};
use crate::pipeline::track::targets::{TargetedRequest, UnsentRequests};

/// The SLO state of a request, ended by the journal. Only the first outcome counts.
#[derive(Default)]
pub(crate) struct Timeliness(Option<Box<Timed>>);

struct Timed {
    request: Arc<TargetedRequest>,
    metrics: TargetMetrics,
    /// The list that gets the request at the end; `None` once a worker is chosen.
    unsent: Option<Arc<UnsentRequests>>,
    received: Instant,
    is_streamed: bool,
    first_token: Option<Duration>,
}

impl Timeliness {
    pub(crate) fn new(
        request: &Arc<TargetedRequest>,
        metrics: &TargetMetrics,
        unsent: &Arc<UnsentRequests>,
        received: Instant,
        is_streamed: bool,
    ) -> Self {
        Self(Some(Box::new(Timed {
            request: Arc::clone(request),
            metrics: metrics.clone(),
            unsent: Some(Arc::clone(unsent)),
            received,
            is_streamed,
            first_token: None,
        })))
    }

    /// The request has a worker.
    pub(crate) fn chosen(&mut self) {
        if let Some(timed) = &mut self.0 {
            timed.unsent = None;
        }
    }

    pub(crate) fn first_token(&mut self, after: Duration) {
        if let Some(timed) = &mut self.0 {
            timed.first_token = Some(after);
        }
    }

    /// The response is complete. `tokens` is the length of the longest choice; `None` if unknown.
    pub(crate) fn served(&self, tokens: Option<u32>) {
        self.conclude(|timed| {
            judge(
                timed.request.targets,
                timed.first_token,
                timed.received.elapsed(),
                tokens,
            )
        });
    }

    /// A client's own mistake has no outcome.
    pub(crate) fn failed(&self, status: StatusCode) {
        self.conclude(|_| {
            (!status.is_client_error() || status == StatusCode::TOO_MANY_REQUESTS).then_some(Outcome::Unserved)
        });
    }

    /// The client has left a stream that has hidden the first token. Whether the token was late is unknown.
    pub(crate) fn left_after_unseen_token(&self) {
        self.conclude(|_| None);
    }

    /// Ends the request. If the request was neither served nor has failed, the client has left.
    pub(crate) fn end(&mut self, status: u16, code: Option<&'static str>) -> Option<Arc<TargetedRequest>> {
        // A client that gives up after the SLO has passed must not raise SLO attainment.
        self.conclude(|timed| {
            let waited = timed.first_token.unwrap_or_else(|| timed.received.elapsed());
            let outcome = if timed.is_streamed {
                Outcome::LateFirstToken
            } else {
                Outcome::Unserved
            };
            (waited > timed.request.targets[0]?).then_some(outcome)
        });
        let timed = self.0.take()?;
        if let Some(unsent) = timed.unsent {
            unsent.push(Arc::clone(&timed.request), status, code);
        }
        Some(timed.request)
    }

    fn conclude(&self, outcome: impl FnOnce(&Timed) -> Option<Outcome>) {
        let Some(timed) = &self.0 else { return };
        let request = &timed.request;
        let outcome = outcome(timed);
        if request.outcome.set(outcome).is_ok()
            && let Some(outcome) = outcome
            // If the request couldn't have counted as meeting the SLO, a failure doesn't count either.
            && (outcome != Outcome::Unserved || timed.is_streamed || !request.targets.contains(&None))
        {
            timed.metrics.count(&request.pool, outcome);
        }
    }
}

/// Without a `first` token, the `whole` response has the time of both targets together. `None` if that can't be judged.
fn judge(
    [to_first, per_token]: [Option<Duration>; 2],
    first: Option<Duration>,
    whole: Duration,
    tokens: Option<u32>,
) -> Option<Outcome> {
    let later = tokens.map(|tokens| tokens.saturating_sub(1));
    let for_later = per_token.zip(later).map(|(time, later)| time.saturating_mul(later));
    let is_slow = match first.or((later == Some(0)).then_some(whole)) {
        Some(first) if to_first.is_some_and(|target| first > target) => return Some(Outcome::LateFirstToken),
        Some(first) => later > Some(0) && for_later.is_some_and(|time| whole.saturating_sub(first) > time),
        None => whole > to_first?.saturating_add(for_later?),
    };
    Some(if is_slow {
        Outcome::SlowResponse
    } else {
        Outcome::InTime
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_meets_each_target_and_another_response_their_sum() {
        let ms = Duration::from_millis;
        let both = [Some(ms(1_000)), Some(ms(10))];
        let only_first = [Some(ms(1_000)), None];
        for (targets, first, whole, tokens, expected) in [
            (both, Some(1_000), 2_000, 101, Some(Outcome::InTime)),
            (both, Some(1_001), 1_100, 101, Some(Outcome::LateFirstToken)),
            (both, Some(100), 1_101, 101, Some(Outcome::SlowResponse)),
            (both, Some(100), 105, 1, Some(Outcome::InTime)),
            (both, None, 2_000, 101, Some(Outcome::InTime)),
            (both, None, 2_001, 101, Some(Outcome::SlowResponse)),
            (only_first, Some(100), 9_000, 101, Some(Outcome::InTime)),
            (only_first, None, 9_000, 101, None),
            (only_first, None, 1_001, 0, Some(Outcome::LateFirstToken)),
        ] {
            assert_eq!(
                judge(targets, first.map(ms), ms(whole), Some(tokens)),
                expected,
                "{first:?} {whole}"
            );
        }
    }
}
