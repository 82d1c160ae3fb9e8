//! One load of the comparison: the requests of a trace, fitted to what the engines can compute in real time.

use std::sync::Arc;

use cairn_fleet::engine_model::{Micros, Timing};
use cairn_replay::Options;
use cairn_replay::trace::Trace;
use serde::Serialize;

use crate::live::text::{self, Words};
use crate::live::traffic::{CHAT, Traffic};

/// Longest run. Requests that are due later are sent in the same minute, as if from further users.
const RUN: Micros = Micros(60_000_000);
/// Greatest mean length of the prompts. Longer prompts would need more CPU than engines, routers and client may use.
const MEAN_TOKENS_MAX: f64 = 8_000.0;

/// What is sent, for the report.
#[derive(Clone, Debug, Serialize)]
pub struct Facts {
    pub name: String,
    pub requests: usize,
    /// Time from the first request to the last.
    pub seconds: f64,
    pub prompt_tokens_mean: f64,
    /// Share of prompt tokens that repeat the start of an earlier prompt.
    pub repeated: f64,
    /// Prompts are this many times as long as recorded.
    pub length_factor: f64,
    /// Share of the time that engines need to compute prompts if every repeated prefix is cached.
    pub ideal_utilization: f64,
}

/// A load, ready to be sent.
pub struct Workload {
    pub facts: Facts,
    pub traffic: Arc<Traffic>,
    /// Prompt and output tokens of the longest request.
    pub longest: u32,
}

impl Workload {
    /// The requests of a trace that is `speed` times as fast as recorded. Outputs are as many
    /// times shorter. The lengths of prompts are multiplied by one factor, so that the engines reach `utilization`.
    pub fn new(mut trace: Trace, speed: f64, options: &Options, utilization: f64, words: &Words) -> Self {
        within_one_run(&mut trace);
        let work = Work::new(&trace, options);
        let factor = work.length_factor(utilization);
        // All routers get the same bodies, which are made once.
        let bodies = Vec::from_iter((0..trace.rows.len()).map(|row| words.chat(&trace, row, factor, speed, true)));
        let trace = Arc::new(trace);
        Self {
            traffic: Arc::new(Traffic::new(Arc::clone(&trace), CHAT, move |row| bodies[row].clone())),
            longest: text::longest(&trace, factor, speed),
            facts: Facts {
                name: trace.name.clone(),
                requests: trace.rows.len(),
                seconds: trace.rows.last().map_or(0.0, |row| row.at.as_seconds()),
                prompt_tokens_mean: work.mean_tokens() * factor,
                repeated: trace.oracle_hit(),
                length_factor: factor,
                ideal_utilization: work.utilization(factor),
            },
        }
    }
}

fn within_one_run(trace: &mut Trace) {
    for row in &mut trace.rows {
        row.at.0 %= RUN.0;
    }
    trace.rows.sort_by_key(|row| row.at);
}

/// What a fleet with ideal caches has to compute for a trace.
struct Work {
    /// Cached and all tokens of each prompt.
    prompts: Vec<(u32, u32)>,
    timing: Timing,
    /// Time that all engines together have.
    engine_seconds: f64,
}

impl Work {
    fn new(trace: &Trace, options: &Options) -> Self {
        let seconds = trace.rows.last().map_or(0.0, |row| row.at.as_seconds()).max(1.0);
        let lengths = trace.rows.iter().map(|row| row.input);
        Self {
            prompts: trace.oracle_tokens().into_iter().zip(lengths).collect(),
            timing: options.default_timing(),
            engine_seconds: seconds * f64::from(options.engines),
        }
    }

    fn mean_tokens(&self) -> f64 {
        self.prompts.iter().map(|(_, all)| f64::from(*all)).sum::<f64>() / self.prompts.len() as f64
    }

    /// Share of the engines' time that prompts need if all lengths are multiplied by `factor`.
    fn utilization(&self, factor: f64) -> f64 {
        let seconds = self.prompts.iter().map(|(cached, all)| {
            let (cached, all) = (f64::from(*cached) * factor, f64::from(*all) * factor);
            // At best, all ranks of a group compute prompts at the same time.
            let own = self.timing.prefill_s(cached as u64, (all - cached) as u64);
            own / f64::from(self.timing.ranks) + self.timing.expert_token_s * (all - cached)
        });
        seconds.sum::<f64>() / self.engine_seconds
    }

    /// The factor that gives this utilization, found by bisection, or the factor that gives the greatest permitted mean
    /// length.
    fn length_factor(&self, utilization: f64) -> f64 {
        let (mut low, mut high) = (0.0, MEAN_TOKENS_MAX / self.mean_tokens());
        if self.utilization(high) <= utilization {
            return high;
        }
        for _ in 0..40 {
            let middle = f64::midpoint(low, high);
            if self.utilization(middle) < utilization {
                low = middle;
            } else {
                high = middle;
            }
        }
        high
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "slow; `cargo xtask verify` runs it"]
    fn load_fits_the_engines() {
        let (options, words) = (Options::default(), Words::embedded().unwrap());
        let open = |requests: usize, utilization| {
            let mut trace = cairn_replay::trace::synthetic("unique", 0).unwrap().faster(10.0);
            trace.rows.truncate(requests);
            Workload::new(trace, 10.0, &options, utilization, &words)
        };
        let load = open(300, 0.3);
        assert_eq!(load.facts.requests, 300);
        assert!((load.facts.ideal_utilization - 0.3).abs() < 0.01, "{:?}", load.facts);
        let longer = open(300, 0.2);
        assert!(longer.facts.length_factor < load.facts.length_factor);
        // 1,500 requests take 75 s; the last requests are sent with the first.
        let folded = open(1_500, 0.3);
        assert!(folded.traffic.trace.rows.is_sorted_by_key(|row| row.at));
        assert!(folded.facts.seconds <= RUN.as_seconds());
    }
}
