//! The times of single requests, and their summary. Predictions and runs are judged by the same code.

use std::time::Duration;

use cairn_fleet::engine_model::Micros;
use cairn_replay::Latency;
use cairn_trial::{Attainment, Interval};
use serde::Serialize;

/// A request has to meet both.
#[derive(Clone, Copy, Debug)]
pub struct Slos {
    pub ttft: Micros,
    pub tpot: Micros,
}

impl Slos {
    /// The longest time in which a response with `output_tokens` can meet both SLOs.
    pub fn response_time(self, output_tokens: u32) -> Duration {
        Duration::from_micros(self.ttft.0) + Duration::from_micros(self.tpot.0) * output_tokens.saturating_sub(1)
    }

    /// Whether a complete response with these times is in time.
    pub fn are_met(self, ttft_ms: f64, tpot_ms: Option<f64>) -> bool {
        ttft_ms <= self.ttft.ms() && tpot_ms.is_none_or(|ms| ms <= self.tpot.ms())
    }
}

/// What became of one request. A run's file has one of these on each line.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RequestTimes {
    /// Seconds from the run's start.
    pub sent_s: f64,
    /// Whether the request belongs to the warm-up, which doesn't count.
    pub warmup: bool,
    /// Whether the response is complete.
    pub served: bool,
    pub met_slos: bool,
    pub ttft_ms: Option<f64>,
    /// The TTFT, or else the time until the run's end. Leaving such requests out would flatter a router that starves them.
    #[serde(skip)]
    pub wait_ms: f64,
    pub tpot_ms: Option<f64>,
    pub e2e_ms: Option<f64>,
    /// As reported by the engine; 0 without a complete response.
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    pub output_tokens: u64,
}

/// The runs of one load through one router.
#[derive(Clone, Debug, Default)]
pub struct Runs(pub Vec<Vec<RequestTimes>>);

/// The summary of [`Runs`].
#[derive(Debug, Serialize)]
pub struct Figures {
    pub runs: usize,
    /// The requests after the warm-up, in all runs.
    pub requests: usize,
    /// Those that failed, or were still open when they could no longer meet the SLOs.
    pub unserved: usize,
    pub attainment: Interval,
    /// Share of the served prompt tokens that were cached.
    pub hit: f64,
    /// A request without a first token counts with its wait until the run's end.
    pub ttft_ms: Option<Latency>,
    pub tpot_ms: Option<Latency>,
}

impl Runs {
    pub fn attainment(&self) -> Attainment {
        let mut attainment = Attainment::default();
        for run in &self.0 {
            let counted = run.iter().filter(|request| !request.warmup);
            attainment.add_run(&Vec::from_iter(counted.map(|request| request.met_slos)));
        }
        attainment
    }

    /// One time of all requests that count and have it.
    pub fn times(&self, time: fn(&RequestTimes) -> Option<f64>) -> Vec<f64> {
        self.counted().filter_map(time).collect()
    }

    /// `None` without a run.
    pub fn figures(&self) -> Option<Figures> {
        let sum = |tokens: fn(&RequestTimes) -> u64| self.counted().map(tokens).sum::<u64>() as f64;
        Some(Figures {
            runs: self.0.len(),
            requests: self.counted().count(),
            unserved: self.counted().filter(|request| !request.served).count(),
            attainment: self.attainment().share()?,
            hit: sum(|request| request.cached_tokens) / sum(|request| request.prompt_tokens).max(1.0),
            ttft_ms: Latency::of_any(self.times(|request| Some(request.wait_ms))),
            tpot_ms: Latency::of_any(self.times(|request| request.tpot_ms)),
        })
    }

    fn counted(&self) -> impl Iterator<Item = &RequestTimes> {
        self.0.iter().flatten().filter(|request| !request.warmup)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_that_outlasts_its_time_has_missed_an_slo() {
        let slos = Slos {
            ttft: Micros::from_ms(1_000),
            tpot: Micros::from_ms(50),
        };
        assert_eq!(slos.response_time(11), Duration::from_millis(1_500));
        assert!(slos.are_met(1_000.0, Some(50.0)) && slos.are_met(1_000.0, None));
        assert!(!slos.are_met(1_000.1, Some(1.0)) && !slos.are_met(1.0, Some(50.1)));
    }

    #[test]
    fn warmup_is_left_out_and_an_unserved_request_is_a_miss() {
        let served = |warmup, cached_tokens| RequestTimes {
            warmup,
            served: true,
            met_slos: true,
            prompt_tokens: 100,
            cached_tokens,
            ..RequestTimes::default()
        };
        let run = vec![
            served(true, 100),
            served(false, 0),
            served(false, 0),
            RequestTimes {
                wait_ms: 8_000.0,
                ..RequestTimes::default()
            },
            served(false, 60),
        ];
        let figures = Runs(vec![run]).figures().unwrap();
        assert_eq!((figures.requests, figures.unserved), (4, 1));
        assert_eq!((figures.attainment.value, figures.hit), (0.75, 0.2));
        assert_eq!(figures.ttft_ms.unwrap().mean, 2_000.0);
        assert!(Runs::default().figures().is_none());
    }
}
