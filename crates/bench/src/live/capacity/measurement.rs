//! The figures of one router in one run.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use cairn_replay::Latency;
use serde::{Deserialize, Serialize};

use crate::live::client::{Log, Record};
use crate::live::cpu_use::CpuUse;
use crate::live::engines::EngineArgs;
use crate::live::side_by_side::Run;
use crate::live::targets::Target;

/// What is the same for all routers. Measurements are comparable if these are equal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conditions {
    pub load: String,
    pub trace_requests: usize,
    pub prompt_tokens_mean: u32,
    pub speed_percent: u64,
    pub tenants: usize,
    /// Number of closed-loop users. 0: requests arrive at the recorded times.
    pub users: u32,
    pub engines: u32,
    #[serde(flatten)]
    pub engine: EngineArgs,
    pub routers: u32,
    pub capacity_tokens: u64,
    pub block_size: u32,
    pub duration_ms: u64,
    /// The first part of the duration, which doesn't count.
    #[serde(default)]
    pub warmup_ms: u64,
    pub slo_ttft_ms: u64,
    /// 0: only first tokens have a target.
    #[serde(default)]
    pub slo_tpot_us: u64,
    #[serde(default)]
    pub no_stream: bool,
}

impl Conditions {
    pub fn with_engines(&self, engines: u32) -> Self {
        Self {
            engines,
            ..self.clone()
        }
    }

    /// Whether a complete response has met the SLOs. A response that isn't streamed has the time of both SLOs together.
    fn are_met(&self, record: &Record, wait: Duration) -> bool {
        let later_us =
            u64::from(self.no_stream) * self.slo_tpot_us.saturating_mul(record.output_tokens.saturating_sub(1));
        let keeps_pace = self.slo_tpot_us == 0 || record.tpot_ms.is_none_or(|ms| ms * 1e3 <= self.slo_tpot_us as f64);
        keeps_pace && wait <= Duration::from_millis(self.slo_ttft_ms) + Duration::from_micros(later_us)
    }
}

impl fmt::Display for Conditions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.users {
            0 if self.slo_tpot_us > 0 => write!(f, "{}, {} engines", self.load, self.engines),
            0 => write!(f, "{}", self.load),
            users => write!(f, "{}, {users} users", self.load),
        }
    }
}

/// One router in one run.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Measurement {
    #[serde(flatten)]
    pub conditions: Conditions,
    pub router: String,
    /// The version that the program reports.
    pub version: String,
    #[serde(flatten)]
    pub figures: Figures,
    /// The finished requests for each rank's number, summed over the groups in lockstep.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub requests_by_rank: Vec<u64>,
    pub cpu_busy_mean: f64,
    /// Whether processes waited for a CPU, so that the results are unreliable.
    pub cpu_too_busy: bool,
}

impl Measurement {
    pub fn new(conditions: &Conditions, target: &Target<'_>, run: Run, cpu: &CpuUse) -> Self {
        Self {
            conditions: conditions.clone(),
            router: target.name.clone(),
            version: target.version.clone(),
            figures: Figures::new(&run.client, conditions),
            requests_by_rank: run.requests_by_rank,
            cpu_busy_mean: cpu.mean(),
            cpu_too_busy: cpu.is_too_high(),
        }
    }
}

/// What a client saw.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Figures {
    pub seconds: f64,
    /// Request counts: due, served completely, and still without a first token at the end.
    pub requests: usize,
    pub served: usize,
    pub unanswered: usize,
    pub goodput: Goodput,
    /// Share of the served prompt tokens that were cached.
    pub hit: f64,
    /// Mean number of requests that wait for a first token. Unlike a percentile, the mean shows a few very long waits
    /// in full.
    pub waiting_mean: f64,
    /// `waiting_mean` for each half of the run. The two values are about equal in a steady state.
    #[serde(default)]
    pub waiting_by_half: [f64; 2],
    /// TTFT by group of requests. For an unanswered request, the wait until the end of the run counts.
    pub ttft_ms: BTreeMap<String, Waits>,
    /// Times per output token of the served requests; `None` if none has two tokens.
    pub tpot_ms: Option<Waits>,
    /// End-to-end latencies. For an incomplete response, the time until the end of the run counts. Missing in results
    /// of earlier versions.
    pub e2e_ms: Option<Waits>,
    pub refusals: u64,
    pub errors: u64,
    /// Whether the trace had too few conversations to keep all users busy.
    pub ran_out: bool,
}

/// The served requests within the targets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Goodput {
    /// Per second.
    pub rps: f64,
    /// Share of all requests that were due.
    pub request_share: f64,
    /// Prompt tokens per second of these requests. Serving only short prompts doesn't raise this rate.
    pub prompt_tokens_per_s: f64,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Waits {
    pub p50: f64,
    pub p90: f64,
    pub max: f64,
}

impl Figures {
    /// Whether the number of waiting requests has stopped changing.
    pub fn is_steady(&self) -> bool {
        let [first, second] = self.waiting_by_half;
        (first - second).abs() <= 2.0 + 0.15 * first.max(second)
    }

    fn new(log: &Log, conditions: &Conditions) -> Self {
        let warmup = Duration::from_millis(conditions.warmup_ms);
        let counts = |record: &&Record| record.first_token.is_none_or(|first| first >= warmup);
        let records: Vec<&Record> = log.records.iter().filter(counts).collect();
        let (records, measured) = (records.iter().copied(), log.end.saturating_sub(warmup));
        let seconds = measured.as_secs_f64().max(1e-3);
        let waiting_by_half = [warmup, warmup + measured / 2].map(|from| {
            let within = |record: &Record| {
                let until = record.first_token.unwrap_or(log.end).min(from + measured / 2);
                until.saturating_sub(record.due.max(from))
            };
            2.0 * records.clone().map(within).sum::<Duration>().as_secs_f64() / seconds
        });
        let wait = |record: &Record| record.first_token.unwrap_or(log.end).saturating_sub(record.due);
        let served = || records.clone().filter_map(|record| record.usage);
        let good = || {
            records
                .clone()
                .filter(|record| conditions.are_met(record, wait(record)))
                .filter_map(|record| record.usage)
        };
        let (prompt, cached) = served().fold((0, 0), |sum, usage| (sum.0 + usage.0, sum.1 + usage.1));
        let mut groups: BTreeMap<String, Vec<f64>> = BTreeMap::new();
        for record in records.clone() {
            groups
                .entry(record.group.clone())
                .or_default()
                .push(wait(record).as_secs_f64() * 1e3);
        }
        let e2e_ms = |record: &Record| record.end.unwrap_or(log.end).saturating_sub(record.due).as_secs_f64() * 1e3;
        let if_any = |ms: Vec<f64>| (!ms.is_empty()).then(|| Waits::of(ms));
        Self {
            seconds,
            requests: records.len(),
            served: served().count(),
            unanswered: records.clone().filter(|record| record.first_token.is_none()).count(),
            goodput: Goodput {
                rps: good().count() as f64 / seconds,
                request_share: good().count() as f64 / records.len().max(1) as f64,
                prompt_tokens_per_s: good().map(|(prompt, _)| prompt).sum::<u64>() as f64 / seconds,
            },
            hit: cached as f64 / prompt.max(1) as f64,
            waiting_mean: waiting_by_half.iter().sum::<f64>() / 2.0,
            waiting_by_half,
            ttft_ms: groups.into_iter().map(|(group, ms)| (group, Waits::of(ms))).collect(),
            tpot_ms: if_any(records.clone().filter_map(|record| record.tpot_ms).collect()),
            e2e_ms: if_any(records.clone().map(e2e_ms).collect()),
            refusals: log.refusals,
            errors: log.errors,
            ran_out: log.ran_out,
        }
    }
}

impl Waits {
    fn of(ms: Vec<f64>) -> Self {
        let max = ms.iter().copied().fold(0.0, f64::max);
        let Latency { p50, p90, .. } = Latency::of(ms);
        Self { p50, p90, max }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_responses_in_time_are_good_and_every_wait_counts() {
        let record = |group: &str, due, first_token: Option<u64>, usage: Option<(u64, u64)>| Record {
            group: group.to_owned(),
            due: Duration::from_secs(due),
            first_token: first_token.map(Duration::from_secs),
            usage,
            end: usage.and(first_token).map(|first| Duration::from_secs(first + 2)),
            tpot_ms: usage.map(|_| 20.0),
            output_tokens: 101,
        };
        let log = Log {
            records: vec![
                record("later", 1, Some(3), Some((100, 80))),
                record("later", 1, Some(4), Some((300, 20))),
                // Cut off after the first token; held back for the whole run; due just before the end.
                record("later", 8, Some(9), None),
                record("first", 0, None, None),
                record("first", 9, None, None),
            ],
            end: Duration::from_secs(10),
            ..Log::default()
        };
        let of = |warmup_ms, slo_tpot_us, no_stream| {
            Figures::new(
                &log,
                &Conditions {
                    slo_ttft_ms: 2_000,
                    warmup_ms,
                    slo_tpot_us,
                    no_stream,
                    ..Conditions::default()
                },
            )
        };
        let (figures, later) = (of(0, 0, false), of(6_000, 0, false));
        let with_both = [of(0, 20_000, false), of(0, 19_000, false), of(0, 20_000, true)];
        assert_eq!(with_both.map(|figures| figures.goodput.request_share), [0.2, 0.0, 0.4]);
        assert_eq!(
            (later.requests, later.served, later.waiting_by_half),
            (3, 0, [1.0, 2.0])
        );
        assert_eq!((figures.requests, figures.served, figures.unanswered), (5, 2, 2));
        let goodput = Goodput {
            rps: 0.1,
            request_share: 0.2,
            prompt_tokens_per_s: 10.0,
        };
        assert_eq!(figures.goodput, goodput);
        assert_eq!((figures.hit, figures.waiting_mean), (0.25, 1.7));
        let (first, later) = (figures.ttft_ms["first"], figures.ttft_ms["later"]);
        assert_eq!((first.max, later.p50, later.max), (10_000.0, 2_000.0, 3_000.0));
        let (tpot, e2e) = (figures.tpot_ms.unwrap(), figures.e2e_ms.unwrap());
        assert_eq!((tpot.p90, e2e.p50, e2e.max), (20.0, 4_000.0, 10_000.0));
    }

    #[test]
    fn results_without_response_times_are_read() {
        let mut saved = serde_json::to_value(Measurement::default()).unwrap();
        saved
            .as_object_mut()
            .unwrap()
            .retain(|name, _| name != "tpot_ms" && name != "e2e_ms");
        let read: Measurement = serde_json::from_value(saved).unwrap();
        assert_eq!((read.figures.tpot_ms, read.figures.e2e_ms), (None, None));
    }
}
