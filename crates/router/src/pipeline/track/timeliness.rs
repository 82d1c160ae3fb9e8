//! Counts whether a request has met its latency targets. Its time begins with its arrival, and includes all waits and attempts.

use std::time::{Duration, Instant};

use cairn_routing::{Claim, Micros};
use http::StatusCode;

use crate::metrics::targets::{Outcome, TargetMetrics};

/// A request that may have targets. Dropping it means that its client has left.
#[derive(Default)]
pub(crate) struct Timeliness(Option<Box<Timed>>);

struct Timed {
    metrics: TargetMetrics,
    pool: String,
    received: Instant,
    targets: [Option<Duration>; 2],
    is_streamed: bool,
    first_token: Option<Duration>,
}

impl Timeliness {
    /// Only the first call for a request with a target counts.
    pub(crate) fn begin(
        &mut self,
        metrics: &TargetMetrics,
        pool: &str,
        claim: &Claim,
        received: Instant,
        is_streamed: bool,
    ) {
        if self.0.is_none() && claim.target.or(claim.token_target).is_some() {
            self.0 = Some(Box::new(Timed {
                metrics: metrics.clone(),
                pool: pool.to_owned(),
                received,
                targets: [claim.target, claim.token_target]
                    .map(|time| time.map(|Micros(us)| Duration::from_micros(us))),
                is_streamed,
                first_token: None,
            }));
        }
    }

    pub(crate) fn first_token(&mut self, after: Duration) {
        if let Some(timed) = &mut self.0 {
            timed.first_token = Some(after);
        }
    }

    /// The response is complete. `tokens` is `None` if its length is unknown.
    pub(crate) fn served(&mut self, tokens: Option<u32>) {
        self.end(|timed| judge(timed.targets, timed.first_token, timed.received.elapsed(), tokens));
    }

    /// A client's own mistake doesn't count.
    pub(crate) fn failed(&mut self, status: StatusCode) {
        self.end(|_| {
            (!status.is_client_error() || status == StatusCode::TOO_MANY_REQUESTS).then_some(Outcome::Unserved)
        });
    }

    fn end(&mut self, outcome: impl FnOnce(&Timed) -> Option<Outcome>) {
        if let Some(timed) = self.0.take()
            && let Some(outcome) = outcome(&timed)
            // If it couldn't have counted as in time, its failure doesn't count either.
            && (outcome != Outcome::Unserved || timed.is_streamed || !timed.targets.contains(&None))
        {
            timed.metrics.count(&timed.pool, outcome);
        }
    }
}

impl Drop for Timeliness {
    /// A client that gives up after its target mustn't make the share look better.
    fn drop(&mut self) {
        self.end(|timed| {
            let waited = timed.first_token.unwrap_or_else(|| timed.received.elapsed());
            let outcome = if timed.is_streamed {
                Outcome::LateFirstToken
            } else {
                Outcome::Unserved
            };
            (waited > timed.targets[0]?).then_some(outcome)
        });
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
        let (both, only_first) = ([Some(ms(1_000)), Some(ms(10))], [Some(ms(1_000)), None]);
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
