//! An hour of samples: requests, cache hits and latencies.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;

use super::latency::Latencies;
use crate::metrics::Metrics;
use crate::pages::history::{Counts, Sample, Samples};

/// Time between two samples.
pub(crate) const STEP: Duration = Duration::from_secs(5);
/// Number of samples kept: an hour, in 110 kB.
pub(crate) const SAMPLES_MAX: usize = 720;

/// The samples, and what happened since the last sample.
#[derive(Default)]
pub(crate) struct History {
    ttft: Latencies,
    tpot: Latencies,
    kept: Mutex<Kept>,
}

#[derive(Default)]
struct Kept {
    samples: VecDeque<Sample>,
    /// The counters at the last sample.
    before: Counts,
}

impl History {
    /// Adds a stream's time to first token. Batch classes are left out, since their waits are intended.
    pub(crate) fn add_ttft(&self, ttft: Duration) {
        self.ttft.add(ttft);
    }

    /// Adds a stream's mean time per output token, likewise.
    pub(crate) fn add_tpot(&self, tpot: Duration) {
        self.tpot.add(tpot);
    }

    /// Ends a step.
    pub(crate) fn sample(&self, at_ms: u64, metrics: &Metrics, in_flight: usize) {
        let now = Counts {
            requests: metrics.answered.get(),
            failures: metrics.failed.get(),
            prompt_tokens: metrics.prompt_tokens.get(),
            predicted_tokens: metrics.overlap_tokens.get(),
            reported_prompt_tokens: metrics.audited_prompt_tokens.get(),
            reported_predicted_tokens: metrics.predicted_tokens.get(),
            reported_cached_tokens: metrics.cached_tokens.get(),
            requests_in_time: metrics.targets.in_time.get(),
            target_requests: metrics.targets.all.get(),
        };
        self.push(at_ms, in_flight, now);
    }

    fn push(&self, at_ms: u64, in_flight: usize, now: Counts) {
        let [ttft, tpot] = [&self.ttft, &self.tpot].map(|latencies| {
            let percentiles = latencies.take([50.0, 95.0]);
            percentiles.map(|all| all.map(|ms| (ms * 100.0).round() / 100.0))
        });
        let mut kept = self.kept.lock();
        let before = std::mem::replace(&mut kept.before, now);
        if kept.samples.len() == SAMPLES_MAX {
            kept.samples.pop_front();
        }
        kept.samples.push_back(Sample {
            at_ms,
            in_flight,
            counts: Counts {
                requests: now.requests - before.requests,
                failures: now.failures - before.failures,
                prompt_tokens: now.prompt_tokens - before.prompt_tokens,
                predicted_tokens: now.predicted_tokens - before.predicted_tokens,
                reported_prompt_tokens: now.reported_prompt_tokens - before.reported_prompt_tokens,
                reported_cached_tokens: now.reported_cached_tokens - before.reported_cached_tokens,
                reported_predicted_tokens: now.reported_predicted_tokens - before.reported_predicted_tokens,
                target_requests: now.target_requests - before.target_requests,
                requests_in_time: now.requests_in_time - before.requests_in_time,
            },
            ttft_p50_ms: ttft.map(|[p50, _]| p50),
            ttft_p95_ms: ttft.map(|[_, p95]| p95),
            tpot_p50_ms: tpot.map(|[p50, _]| p50),
            tpot_p95_ms: tpot.map(|[_, p95]| p95),
        });
    }

    /// All samples after `after_ms`, oldest first.
    pub(crate) fn page(&self, after_ms: u64) -> Samples {
        let kept = self.kept.lock();
        Samples {
            step_ms: u64::try_from(STEP.as_millis()).unwrap_or(u64::MAX),
            samples: kept
                .samples
                .iter()
                .filter(|sample| sample.at_ms > after_ms)
                .copied()
                .collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens(prompt_tokens: u64) -> Counts {
        Counts {
            requests: 2,
            failures: 1,
            prompt_tokens,
            ..Counts::default()
        }
    }

    #[test]
    fn samples_hold_what_happened_since_the_last_one() {
        let history = History::default();
        history.add_ttft(Duration::from_millis(20));
        history.push(5_000, 3, tokens(100));
        history.push(10_000, 0, tokens(150));
        let [first, second] = history.page(0).samples[..] else {
            panic!()
        };
        assert_eq!((first.counts.requests, first.counts.failures), (2, 1));
        assert!(
            first.ttft_p50_ms.is_some_and(|ms| (18.0..22.0).contains(&ms)),
            "{first:?}"
        );
        assert_eq!((second.counts.failures, second.counts.prompt_tokens), (0, 50));
        assert_eq!(second.ttft_p95_ms, None);
        assert_eq!(history.page(5_000).samples.len(), 1);
    }

    #[test]
    fn an_hour_is_kept() {
        let history = History::default();
        for at in 1..=SAMPLES_MAX as u64 + 10 {
            history.push(at, 0, tokens(0));
        }
        let samples = history.page(0).samples;
        assert_eq!((samples.len(), samples[0].at_ms), (SAMPLES_MAX, 11));
    }
}
