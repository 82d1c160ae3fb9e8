//! Judges and counts whether a request has met the SLOs. Latency counts from the arrival, and includes all waits and
//! attempts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::StatusCode;

use crate::fleet::engines::Engine;
use crate::metrics::targets::{Outcome, TargetMetrics};
use crate::pipeline::track::finished::RequestSummary;
use crate::pipeline::track::targets::{TargetedRequest, UnsentRequests};

/// The SLO state of a request, ended by the journal.
#[derive(Default)]
pub(crate) struct Timeliness(Option<Box<Timed>>);

struct Timed {
    request: Arc<TargetedRequest>,
    metrics: TargetMetrics,
    /// The list that gets the request at the end; `None` once a worker is chosen.
    unsent: Option<Arc<UnsentRequests>>,
    /// The engines of the last attempt.
    engines: [Option<Arc<Engine>>; 2],
    received: Instant,
    is_streamed: bool,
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
            engines: [None, None],
            received,
            is_streamed,
        })))
    }

    /// The request has a worker.
    pub(crate) fn chosen(&mut self) {
        if let Some(timed) = &mut self.0 {
            timed.unsent = None;
        }
    }

    /// The outcome will count for the engines of the prefill and of the response.
    pub(crate) fn sent_to(&mut self, engines: &[Option<Arc<Engine>>; 2]) {
        if let Some(timed) = &mut self.0 {
            timed.engines.clone_from(engines);
            let [first, last] = &mut timed.engines;
            last.take_if(|last| first.as_ref().is_some_and(|first| Arc::ptr_eq(first, last)));
        }
    }

    /// The pool whose SLOs apply; `None` without SLOs.
    pub(super) fn pool(&self) -> Option<&str> {
        self.0.as_ref().map(|timed| timed.request.pool.as_str())
    }

    /// Judges a request that ends `now`. Returns the request, and its outcome if that counts for SLO attainment.
    pub(super) fn end(
        &mut self,
        ended: &RequestSummary,
        ttft: Option<Duration>,
        now: Instant,
    ) -> Option<(Arc<TargetedRequest>, Option<Outcome>)> {
        let timed = self.0.take()?;
        let outcome = timed.outcome(ended, ttft, now.saturating_duration_since(timed.received));
        timed.request.outcome.get_or_init(|| outcome);
        // If the request couldn't have counted as meeting the SLO, a failure doesn't count either.
        let counts = outcome != Some(Outcome::Unserved) || timed.is_streamed || !timed.request.targets.contains(&None);
        let counted = if counts { outcome } else { None };
        if let Some(outcome) = counted {
            timed.metrics.count(outcome);
            for engine in timed.engines.iter().flatten() {
                engine.outcomes.judge(outcome != Outcome::InTime);
            }
        }
        if let Some(unsent) = &timed.unsent {
            unsent.push(Arc::clone(&timed.request), ended.status, ended.error);
        }
        Some((timed.request, counted))
    }
}

impl Timed {
    fn outcome(&self, ended: &RequestSummary, ttft: Option<Duration>, duration: Duration) -> Option<Outcome> {
        if let Some(status) = ended.unserved {
            // A client's own mistake has no outcome.
            return (!status.is_client_error() || status == StatusCode::TOO_MANY_REQUESTS).then_some(Outcome::Unserved);
        }
        if let Some(completion) = ended.completion {
            return judge(self.request.targets, ttft, duration, completion.longest);
        }
        if ended.hides_first_token {
            return None;
        }
        // The client has left. One that gives up after the SLO has passed must not raise SLO attainment.
        let outcome = if self.is_streamed {
            Outcome::LateFirstToken
        } else {
            Outcome::Unserved
        };
        (ttft.unwrap_or(duration) > self.request.targets[0]?).then_some(outcome)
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
