//! Results of a replay: the data behind the JSON output, and the text table.

use std::collections::BTreeMap;

use cairn_routing::PolicyConfig;
use serde::{Deserialize, Serialize};

use crate::class_report::ClassResults;
use crate::latency::Latency;
use crate::scaling_report::Scaling;
use crate::trace::{Trace, TraceSummary};

/// Results of one time window. Requests belong to the window of arrival.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Window {
    /// Start of the window in seconds since the start of the trace.
    pub at_s: f64,
    /// Served requests that arrived in the window.
    pub requests: u64,
    /// Share of the window's prompt tokens that were cached.
    pub hit: f64,
    /// 90th percentile of the time to first token in milliseconds.
    pub ttft_p90_ms: f64,
    /// 99th percentile of the time to first token in milliseconds.
    pub ttft_p99_ms: f64,
    /// Prompt tokens that each engine computed for the window's requests.
    pub work: Vec<u64>,
}

/// The traffic that was served within the TTFT and TPOT SLOs.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct Goodput {
    /// Share of all requests, including rejected requests.
    pub request_share: f64,
    /// Share of all prompt tokens.
    pub token_share: f64,
    /// Such requests per second.
    pub rps: f64,
}

/// What engines have fetched from each other.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct PeerFetches {
    /// Share of the served requests that got blocks from a peer.
    pub request_share: f64,
    /// Share of all prompt tokens that came from a peer.
    pub token_share: f64,
}

/// Results of one policy with one random seed.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Run {
    /// Name of the policy.
    pub policy: String,
    /// The policy with its parameters.
    pub parameters: PolicyConfig,
    /// Random seed of the run.
    pub seed: u64,
    /// Share of the trace's requests that were simulated; below 1 if the run was interrupted.
    #[serde(default = "whole")]
    pub simulated: f64,
    /// Share of prompt tokens that were cached (hit rate).
    pub hit: f64,
    /// The hit rate relative to that of a cache of unlimited size.
    pub oracle_fraction: f64,
    /// Share of prompt tokens that were fetched from host memory, another engine or the shared store.
    pub fetched: f64,
    /// `None` without peer fetch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_fetches: Option<PeerFetches>,
    /// Share of disaggregated requests: one engine computed the prompt, another generated the output.
    pub split_share: f64,
    /// Share of prompt tokens that the routers predicted to be cached.
    pub predicted_hit: f64,
    /// Time to first token.
    pub ttft_ms: Latency,
    /// The distribution of the time to first token in milliseconds: the 1, 5, 10, 15, ... 95, 98, 99 and 100 %
    /// quantiles.
    pub ttft_curve_ms: Vec<f64>,
    /// Time per output token (TPOT): a response's mean time between two tokens. `None` if none has two.
    #[serde(default)]
    pub tpot_ms: Option<Latency>,
    /// The distribution of TPOT, like `ttft_curve_ms`; all 0 without a TPOT.
    #[serde(default)]
    pub tpot_curve_ms: Vec<f64>,
    /// Time from sending a request to the end of the response (end to end).
    #[serde(default)]
    pub e2e_ms: Latency,
    /// The distribution of the end-to-end latency, like `ttft_curve_ms`.
    #[serde(default)]
    pub e2e_curve_ms: Vec<f64>,
    /// Share of the time in which engines were busy.
    pub utilisation: f64,
    /// Finished requests per second of trace time.
    pub throughput_rps: f64,
    /// Seconds from the last request to the last first token.
    #[serde(default)]
    pub backlog_s: f64,
    /// Decisions that didn't use the preferred worker because of load.
    pub overflow: u64,
    /// Number of decisions by reason.
    pub reasons: BTreeMap<String, u64>,
    /// Requests that waited in a router's queue.
    pub queued: u64,
    /// How much was served within the targets, if there are any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub goodput: Option<Goodput>,
    /// Requests rejected with a 429, because of a deadline or because every engine that was tried was full.
    pub refused: u64,
    /// Number of times that a full engine rejected a request.
    pub retries: u64,
    /// Share of requests by the engine that generated the output.
    pub request_share: Vec<f64>,
    /// Share of computed prompt tokens by engine.
    pub work_share: Vec<f64>,
    /// Prompt tokens that the busiest engine computed, divided by the mean of all engines.
    pub work_max_over_mean: f64,
    /// Preemptions, summed over all engines.
    pub preemptions: u64,
    /// Times at which the fleet changed, in seconds since the start of the trace.
    pub changes_s: Vec<f64>,
    /// The autoscaler's decisions; `None` without an autoscaler.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scaling: Option<Scaling>,
    /// Results per time window.
    pub windows: Vec<Window>,
    /// Results per priority class, the highest first; empty unless there are several. The run's own latencies and
    /// goodput leave out the [background](crate::trace::TraceClass::is_background).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<ClassResults>,
    /// With [`crate::Options::keeps_requests`], the response to each row; `None` for an unserved row.
    #[serde(skip)]
    pub requests: Vec<Option<Response>>,
}

/// The measurements of a served request.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Response {
    /// TTFT in ms, counted from the arrival.
    pub ttft_ms: f64,
    /// Time in ms from the arrival to the last token.
    pub e2e_ms: f64,
    /// Prompt tokens that no engine had to compute.
    pub cached_tokens: u32,
}

/// Default of [`Run::simulated`] for reports of earlier versions.
fn whole() -> f64 {
    1.0
}

/// Results of all runs on one trace.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Report {
    /// Name of the trace.
    pub trace: String,
    /// Number of requests in the trace.
    pub requests: u64,
    /// Share of prompt tokens that a cache of unlimited size would serve.
    pub oracle_hit: f64,
    /// A summary of the trace.
    #[serde(default)]
    pub summary: TraceSummary,
    /// One run for each policy and seed.
    pub runs: Vec<Run>,
    /// Summary in words: how the first policy compares with the others.
    pub verdict: String,
}

impl Report {
    /// Builds a report whose verdict compares the first policy with each other policy.
    #[must_use]
    pub fn new(trace: &Trace, runs: Vec<Run>) -> Self {
        let mut report = Self {
            trace: trace.name.clone(),
            requests: trace.rows.len() as u64,
            oracle_hit: trace.oracle_hit(),
            summary: trace.summary(),
            runs,
            verdict: String::new(),
        };
        report.verdict = report.compare_with_first();
        report
    }

    /// Groups runs by policy, in the order of each policy's first run.
    pub(crate) fn by_policy(&self) -> Vec<(&str, Vec<&Run>)> {
        let mut out: Vec<(&str, Vec<&Run>)> = Vec::new();
        for run in &self.runs {
            match out.iter_mut().find(|(policy, _)| *policy == run.policy) {
                Some((_, runs)) => runs.push(run),
                None => out.push((&run.policy, vec![run])),
            }
        }
        out
    }

    /// Renders the results as a text table.
    #[must_use]
    pub fn table(&self) -> String {
        use std::fmt::Write as _;
        let mut text = String::new();
        let width = self.runs.iter().map(|run| run.policy.chars().count()).max();
        let width = width.unwrap_or_default().max(15);
        let _ = writeln!(
            text,
            "{:<width$} {:>6} {:>9} {:>11} {:>9} {:>9} {:>9} {:>7} {:>6} {:>9}",
            "policy", "hit %", "of oracle", "TTFT p50 ms", "p90 ms", "p99 ms", "mean ms", "req/s", "busy %", "work max"
        );
        let splits = self.runs.iter().any(|run| run.split_share > 0.0);
        for (policy, runs) in self.by_policy() {
            let mean = |of: &dyn Fn(&Run) -> f64| runs.iter().map(|run| of(run)).sum::<f64>() / runs.len() as f64;
            let mut remark = String::new();
            if splits {
                let _ = write!(remark, "  {:.1} % disaggregated", mean(&|r| r.split_share * 100.0));
            }
            if runs.iter().any(|run| run.peer_fetches.is_some()) {
                let percent = |of: fn(PeerFetches) -> f64| mean(&|r| 100.0 * r.peer_fetches.map_or(0.0, of));
                let (requests, tokens) = (percent(|f| f.request_share), percent(|f| f.token_share));
                let _ = write!(
                    remark,
                    "  peer fetch: {requests:.1} % of requests, {tokens:.1} % of tokens"
                );
            }
            if runs.iter().any(|run| run.refused > 0) {
                let _ = write!(remark, "  {:.0} refused", mean(&|r| r.refused as f64));
            }
            if runs.iter().any(|run| run.goodput.is_some()) {
                let good = |of: fn(Goodput) -> f64| mean(&|r| r.goodput.map_or(0.0, of));
                let (requests, tokens) = (good(|g| g.request_share * 100.0), good(|g| g.token_share * 100.0));
                let _ = write!(
                    remark,
                    "  SLO attainment: {requests:.1} % of requests, {tokens:.1} % of tokens, {:.2} req/s",
                    good(|g| g.rps)
                );
            }
            let simulated = mean(&|r| r.simulated);
            if simulated < 1.0 {
                let _ = write!(remark, "  interrupted after {:.0} % of the requests", simulated * 100.0);
            }
            // Without known prefixes, there is nothing to hit.
            let known = |value: String| {
                if self.summary.repeated.is_some() {
                    value
                } else {
                    "-".to_owned()
                }
            };
            let _ = writeln!(
                text,
                "{policy:<width$} {:>6} {:>9} {:>11.1} {:>9.1} {:>9.1} {:>9.1} {:>7.2} {:>6.1} {:>9.2}{remark}",
                known(format!("{:.1}", mean(&|r| r.hit * 100.0))),
                known(format!("{:.3}", mean(&|r| r.oracle_fraction))),
                mean(&|r| r.ttft_ms.p50),
                mean(&|r| r.ttft_ms.p90),
                mean(&|r| r.ttft_ms.p99),
                mean(&|r| r.ttft_ms.mean),
                mean(&|r| r.throughput_rps),
                mean(&|r| r.utilisation * 100.0),
                mean(&|r| r.work_max_over_mean),
            );
        }
        let scaling = Scaling::table(&self.by_policy(), width);
        text + "\n" + &self.response_table(width) + "\n" + &self.class_text() + &scaling + &self.verdict + "\n"
    }

    /// Renders the times per output token and of whole responses. `width` is that of the policies' names.
    fn response_table(&self, width: usize) -> String {
        let line = |name: &str, [tpot, e2e]: [[String; 4]; 2]| {
            let cells = |[p50, p90, p99, mean]: [String; 4]| format!("{p50:>11} {p90:>9} {p99:>9} {mean:>9}");
            format!("{name:<width$} {} {}\n", cells(tpot), cells(e2e))
        };
        let head = |first| [first, "p90 ms", "p99 ms", "mean ms"].map(str::to_owned);
        let figures = |ms: Option<Latency>| match ms {
            Some(ms) => [ms.p50, ms.p90, ms.p99, ms.mean].map(|ms| format!("{ms:.1}")),
            None => ["-"; 4].map(str::to_owned),
        };
        let mut text = line("policy", [head("TPOT p50 ms"), head("E2E p50 ms")]);
        for (policy, runs) in self.by_policy() {
            let tpot = Latency::mean_of(runs.iter().filter_map(|run| run.tpot_ms));
            let e2e = Latency::mean_of(runs.iter().map(|run| run.e2e_ms));
            text += &line(policy, [tpot, e2e].map(figures));
        }
        text
    }

    /// Describes load collapse, if any: an affinity policy sent most requests to one engine, or most requests
    /// overflowed from the preferred engine.
    fn collapse(&self, policy: &str, runs: &[&Run]) -> Option<String> {
        let run = runs.first()?;
        if !matches!(
            run.parameters,
            PolicyConfig::Prefix(_) | PolicyConfig::Chwbl(_) | PolicyConfig::MaxHit(_)
        ) {
            return None;
        }
        let most = run.request_share.iter().copied().fold(0.0, f64::max);
        let engines = run.request_share.len() as f64;
        if engines >= 2.0 && most > 0.5_f64.max(2.0 / engines) {
            let percent = most * 100.0;
            return Some(format!(
                "{policy} sends {percent:.0} % of requests to one engine, because prompts of this trace share a prefix"
            ));
        }
        let passed = run.overflow as f64 / self.requests.max(1) as f64;
        (passed > 0.5).then(|| {
            let percent = passed * 100.0;
            format!("{policy} overflows: {percent:.0} % of requests don't use their preferred engine, because prompts share a prefix")
        })
    }

    /// Compares the first policy with each other policy by SLO attainment. Without SLOs, compares the TTFT p90, paired
    /// by seed.
    fn compare_with_first(&self) -> String {
        let mut policies = self.by_policy();
        // Interrupted runs saw fewer requests, and so can't be compared.
        policies.retain(|(_, runs)| runs.iter().all(|run| run.simulated >= 1.0));
        let Some((first, firsts)) = policies.first() else {
            return "no policy was replayed completely".into();
        };
        let mut words: Vec<String> = policies[1..]
            .iter()
            .map(|(other, others)| {
                let attainment = |runs: &[&Run]| {
                    let sum: Option<f64> = runs.iter().map(|run| Some(run.goodput?.request_share)).sum();
                    Some(100.0 * sum? / runs.len() as f64)
                };
                // `kv` meets SLOs partly by letting long prompts wait, so the TTFT would mislead.
                if let Some((own, theirs)) = attainment(firsts).zip(attainment(others)) {
                    return format!("the SLO attainment is {own:.1} % with {first}, and {theirs:.1} % with {other}");
                }
                // Refused requests have no time, so whoever refuses more would win.
                let refused = |runs: &[&Run]| runs.iter().map(|run| run.refused).sum::<u64>() / runs.len() as u64;
                let (own, theirs) = (refused(firsts), refused(others));
                if own.abs_diff(theirs) * 100 > self.requests {
                    return format!(
                        "{first} refused {own} requests and {other} {theirs}, so their times can't be compared; use --slo-ttft"
                    );
                }
                let gains: Vec<f64> = firsts
                    .iter()
                    .zip(others)
                    .map(|(a, b)| 1.0 - a.ttft_ms.p90 / b.ttft_ms.p90.max(f64::MIN_POSITIVE))
                    .collect();
                compare(first, other, &gains)
            })
            .collect();
        if words.is_empty() {
            words.push(format!(
                "only {first} was replayed; name another policy to compare it with"
            ));
        }
        words.extend(policies.iter().filter_map(|(policy, runs)| self.collapse(policy, runs)));
        words.join("; ")
    }
}

/// Name of a metric, and the function that reads the metric from a run.
type Figure = (&'static str, fn(&Run) -> Option<f64>);

/// Difference between two policies in one metric, over all seeds.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Difference {
    /// Name of the metric.
    pub figure: String,
    /// The metric's name in words, with the unit.
    #[serde(skip)]
    pub title: String,
    /// Mean for the first policy.
    pub first: f64,
    /// Mean for the second policy.
    pub second: f64,
    /// Change from the second policy to the first in percent, paired by seed. Not finite if only the second has 0.
    pub percent: f64,
    /// Half width of the 95 % confidence interval of `percent`; `None` with one seed.
    pub plus_minus: Option<f64>,
}

impl Report {
    /// Compares the first two policies metric by metric.
    #[must_use]
    pub fn compare(&self) -> Vec<Difference> {
        let policies = self.by_policy();
        let [(_, first), (_, second), ..] = policies.as_slice() else {
            return Vec::new();
        };
        let figures: [Figure; 15] = [
            ("hit", |run| Some(run.hit)),
            ("ttft_ms.p50", |run| Some(run.ttft_ms.p50)),
            ("ttft_ms.p90", |run| Some(run.ttft_ms.p90)),
            ("ttft_ms.p99", |run| Some(run.ttft_ms.p99)),
            ("ttft_ms.mean", |run| Some(run.ttft_ms.mean)),
            ("throughput_rps", |run| Some(run.throughput_rps)),
            ("work_max_over_mean", |run| Some(run.work_max_over_mean)),
            ("tpot_ms.p50", |run| Some(run.tpot_ms?.p50)),
            ("tpot_ms.p90", |run| Some(run.tpot_ms?.p90)),
            ("tpot_ms.p99", |run| Some(run.tpot_ms?.p99)),
            ("tpot_ms.mean", |run| Some(run.tpot_ms?.mean)),
            ("e2e_ms.p50", |run| Some(run.e2e_ms.p50)),
            ("e2e_ms.p90", |run| Some(run.e2e_ms.p90)),
            ("e2e_ms.p99", |run| Some(run.e2e_ms.p99)),
            ("e2e_ms.mean", |run| Some(run.e2e_ms.mean)),
        ];
        let differences = figures.iter().filter_map(|(figure, of)| {
            let values = |runs: &[&Run]| runs.iter().map(|run| of(run)).collect::<Option<Vec<f64>>>();
            let (first, second) = (values(first)?, values(second)?);
            let changes: Vec<f64> = first.iter().zip(&second).map(|(a, b)| change(*a, *b)).collect();
            let (percent, plus_minus) = interval(&changes);
            Some(Difference {
                figure: (*figure).to_owned(),
                title: title(figure),
                first: interval(&first).0,
                second: interval(&second).0,
                percent,
                plus_minus,
            })
        });
        differences.collect()
    }
}

/// A metric in words.
fn title(figure: &str) -> String {
    let (name, statistic) = figure.split_once('.').unwrap_or((figure, ""));
    let name = match name {
        "hit" => "Cached share of the prompt tokens",
        "throughput_rps" => "Requests per second",
        "work_max_over_mean" => "Work of the busiest engine, times the mean",
        "ttft_ms" => "TTFT",
        "tpot_ms" => "TPOT",
        "e2e_ms" => "End-to-end",
        other => other,
    };
    match statistic {
        "" => name.into(),
        _ => format!("{name} {statistic} (ms)"),
    }
}

/// Change from `before` to `after` in percent.
fn change(after: f64, before: f64) -> f64 {
    if after == before {
        return 0.0;
    }
    (after / before - 1.0) * 100.0
}

/// Returns the mean, and half the width of the 95 % confidence interval.
fn interval(values: &[f64]) -> (f64, Option<f64>) {
    let n = values.len();
    let mean = values.iter().sum::<f64>() / n.max(1) as f64;
    if n < 2 {
        return (mean, None);
    }
    let variance = values.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / (n - 1) as f64;
    let student = STUDENT.get(n - 2).copied().unwrap_or(1.96);
    (mean, Some(student * (variance / n as f64).sqrt()))
}

/// Two-sided 95 % quantiles of Student's t distribution for 1 to 9 degrees of freedom. Above 9, the normal distribution
/// is close enough.
const STUDENT: [f64; 9] = [12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26];

fn compare(first: &str, other: &str, gains: &[f64]) -> String {
    let (mean, half) = interval(gains);
    let word = if mean >= 0.0 { "beats" } else { "loses to" };
    let by = mean.abs() * 100.0;
    let Some(half) = half.map(|half| half * 100.0) else {
        if by < 0.5 {
            return format!("{first} and {other} don't differ on P90 TTFT (one seed, so no confidence interval)");
        }
        return format!("{first} {word} {other} on P90 TTFT by {by:.0} % (one seed, so no confidence interval)");
    };
    if by <= half {
        return format!(
            "{first} and {other} don't differ significantly on P90 TTFT ({:.0} % ± {half:.0})",
            mean * 100.0
        );
    }
    format!("{first} {word} {other} on P90 TTFT by {by:.0} % ± {half:.0}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_within_interval_is_not_significant() {
        assert!(compare("a", "b", &[0.4, 0.42, 0.41]).starts_with("a beats b on P90 TTFT by 41 %"));
        assert!(compare("a", "b", &[-0.3, 0.3, 0.01]).contains("don't differ"));
        assert!(compare("a", "b", &[-0.2]).contains("loses to"));
        assert!(compare("a", "b", &[0.0]).contains("don't differ"));
        assert_eq!((change(0.0, 0.0), change(3.0, 2.0)), (0.0, 50.0));
    }
}
