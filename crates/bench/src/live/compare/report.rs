//! Results of the comparison as JSON, and as Markdown tables that can also be read in a terminal.

use std::fmt::Write as _;

use cairn_replay::{Latency, Options};
use serde::Serialize;

use super::workload::Facts;
use crate::live::cpu_use::CpuUse;
use crate::live::engines::EngineArgs;
use crate::live::markdown;
use crate::live::outcome::Outcome;
use crate::live::targets::Target;
use crate::stats::median;

/// Median and range over the runs.
#[derive(Clone, Copy, Debug, Serialize)]
struct Spread {
    median: f64,
    min: f64,
    max: f64,
}

impl Spread {
    fn of(values: &[f64]) -> Self {
        Self {
            median: median(values.to_vec()),
            min: values.iter().copied().fold(f64::INFINITY, f64::min),
            max: values.iter().copied().fold(f64::NEG_INFINITY, f64::max),
        }
    }

    /// The median, and the range if there were several runs.
    fn text(self, decimals: usize) -> String {
        let (min, max) = (format!("{:.decimals$}", self.min), format!("{:.decimals$}", self.max));
        if min == max {
            return min;
        }
        format!("{:.decimals$} ({min}–{max})", self.median)
    }
}

/// Results of one router in every run.
#[derive(Debug, Default)]
struct Runs {
    router: String,
    row: String,
    version: String,
    hits: Vec<f64>,
    first_token_ms: Vec<Latency>,
    /// Of the runs in which a response had such a time.
    tpot_ms: Vec<Latency>,
    e2e_ms: Vec<Latency>,
    errors: u64,
}

/// Results of all routers with one load.
pub struct LoadResults {
    facts: Facts,
    cpu: CpuUse,
    routers: Vec<Runs>,
}

impl LoadResults {
    pub fn new(facts: &Facts, targets: &[Target<'_>]) -> Self {
        Self {
            facts: facts.clone(),
            cpu: CpuUse::default(),
            routers: targets
                .iter()
                .map(|target| Runs {
                    router: target.name.clone(),
                    row: target.row.clone(),
                    version: target.version.clone(),
                    ..Runs::default()
                })
                .collect(),
        }
    }

    /// Whether every router has results.
    pub fn is_comparable(&self) -> bool {
        self.routers.iter().all(|runs| !runs.hits.is_empty())
    }

    /// Adds the results of a run, by the routers' numbers.
    pub fn add(&mut self, outcomes: Vec<(usize, Outcome)>, cpu: CpuUse) {
        self.cpu.merge(cpu);
        for (number, outcome) in outcomes {
            let runs = &mut self.routers[number];
            runs.hits.push(outcome.hit());
            runs.errors += outcome.failed;
            runs.first_token_ms.push(Latency::of(outcome.first_token_ms));
            runs.tpot_ms.extend(Latency::of_any(outcome.tpot_ms));
            runs.e2e_ms.extend(Latency::of_any(outcome.e2e_ms));
        }
    }
}

/// The whole report.
#[derive(Serialize)]
pub struct Report {
    engines: u32,
    #[serde(flatten)]
    engine: EngineArgs,
    capacity_tokens: u64,
    speed: f64,
    runs: u32,
    loads: Vec<LoadReport>,
}

#[derive(Serialize)]
struct LoadReport {
    #[serde(flatten)]
    facts: Facts,
    cpu_busy_mean: f64,
    /// Share that the CPUs reach in a tenth of the time.
    cpu_busy_p90: f64,
    /// Whether processes waited for a CPU, so that the results are unreliable.
    cpu_too_busy: bool,
    routers: Vec<RouterReport>,
}

#[derive(Serialize)]
struct RouterReport {
    router: String,
    #[serde(skip)]
    row: String,
    /// The version that the program reports.
    version: String,
    /// Whether this setting is the router's best: fewest errors, then lowest TTFT p50.
    best: bool,
    hit: Spread,
    ttft_ms: Percentiles,
    /// Times per output token and of whole responses; `None` if no response has one.
    tpot_ms: Option<Percentiles>,
    e2e_ms: Option<Percentiles>,
    /// Sum over all runs.
    errors: u64,
}

#[derive(Serialize)]
struct Percentiles {
    p50: Spread,
    p90: Spread,
    p99: Spread,
}

impl Percentiles {
    fn of(runs: &[Latency]) -> Self {
        let spread = |of: fn(&Latency) -> f64| Spread::of(&runs.iter().map(of).collect::<Vec<_>>());
        Self {
            p50: spread(|ms| ms.p50),
            p90: spread(|ms| ms.p90),
            p99: spread(|ms| ms.p99),
        }
    }
}

impl Report {
    pub fn new(options: &Options, engine: EngineArgs, speed: f64, runs: u32, results: Vec<LoadResults>) -> Self {
        Self {
            engines: options.engines,
            engine,
            capacity_tokens: options.capacity_tokens,
            speed,
            runs,
            loads: results.into_iter().map(LoadReport::new).collect(),
        }
    }

    /// One table per load with all settings, and a summary with the best settings.
    pub fn to_markdown(&self) -> String {
        let (engines, capacity, runs) = (self.engines, self.capacity_tokens, self.runs);
        let label = self.engine.label();
        let mut text = format!(
            "{engines} {label} with caches of {capacity} tokens behind each router; median{} of {runs} run{}. Times to first token \
             (TTFT), per output token (TPOT) and of whole responses (E2E) are in ms. Requests arrive {} times as fast as recorded.\n",
            if runs > 1 { " (and range)" } else { "" },
            if runs > 1 { "s" } else { "" },
            self.speed,
        );
        for load in &self.loads {
            // Writing to a string does not fail.
            let _ = write!(text, "\n{}", load.to_markdown());
        }
        let _ = write!(
            text,
            "\n### Summary\n\nTTFT p50 / p90 in ms with {label}, and each other router's best setting for each load:\n\n"
        );
        text.push_str(&self.summary());
        text.truncate(text.trim_end().len());
        text
    }

    fn summary(&self) -> String {
        let mut rows = vec![vec!["router".to_owned(), "version".to_owned()]];
        rows[0].extend(self.loads.iter().map(|load| load.facts.name.clone()));
        for router in self.loads[0].routers.iter().filter(|router| router.best) {
            let all = self.loads.iter().flat_map(|load| &load.routers);
            let cells = all.filter(|other| other.best && other.row == router.row).map(|best| {
                let times = format!("{:.0} / {:.0}", best.ttft_ms.p50.median, best.ttft_ms.p90.median);
                match best.errors {
                    0 => times,
                    errors => format!("{times} ({errors} errors)"),
                }
            });
            rows.push(
                [router.row.clone(), router.version.clone()]
                    .into_iter()
                    .chain(cells)
                    .collect(),
            );
        }
        markdown::table(&rows)
    }
}

impl LoadReport {
    fn new(results: LoadResults) -> Self {
        Self {
            cpu_busy_mean: results.cpu.mean(),
            cpu_busy_p90: results.cpu.busiest_tenth(),
            cpu_too_busy: results.cpu.is_too_high(),
            routers: RouterReport::all(&results.routers),
            facts: results.facts,
        }
    }

    fn to_markdown(&self) -> String {
        let facts = &self.facts;
        let mut text = format!(
            "### {}\n\n{} requests in {:.0} s, {:.0} prompt tokens on average ({:.2} times the recorded length). {:.0} % of them repeat \
             the start of an earlier prompt; if all of these are cached, engines compute prompts {:.0} % of the time. CPUs were busy \
             {:.0} % of the time.\n\n",
            facts.name,
            facts.requests,
            facts.seconds,
            facts.prompt_tokens_mean,
            facts.length_factor,
            facts.repeated * 100.0,
            facts.ideal_utilization * 100.0,
            self.cpu_busy_mean * 100.0,
        );
        if self.cpu_too_busy {
            // Writing to a string does not fail.
            let _ = write!(
                text,
                "**Not reliable:** the CPUs were busy {:.0} % in a tenth of the time, so TTFT includes waiting for a CPU. Run it on an \
                 idle machine, or with --one-by-one.\n\n",
                self.cpu_busy_p90 * 100.0
            );
        }
        let head = [
            "router",
            "cached %",
            "TTFT p50",
            "p90",
            "p99",
            "TPOT p50 / p90",
            "E2E p50 / p90",
            "errors",
        ];
        let mut rows = vec![head.map(str::to_owned).to_vec()];
        rows.extend(self.routers.iter().map(RouterReport::row));
        text + &markdown::table(&rows)
    }
}

impl RouterReport {
    fn all(runs: &[Runs]) -> Vec<Self> {
        let mut all: Vec<Self> = runs.iter().map(Self::new).collect();
        for at in 0..all.len() {
            // Failed requests have no time, so a setting that rejects slow requests would look quick.
            let rank = |at: usize| (all[at].errors, all[at].ttft_ms.p50.median, at);
            let is_beaten = (0..all.len()).any(|other| all[other].row == all[at].row && rank(other) < rank(at));
            all[at].best = !is_beaten;
        }
        all
    }

    fn new(runs: &Runs) -> Self {
        let if_any = |runs: &[Latency]| (!runs.is_empty()).then(|| Percentiles::of(runs));
        Self {
            router: runs.router.clone(),
            row: runs.row.clone(),
            version: runs.version.clone(),
            best: false,
            hit: Spread::of(&runs.hits),
            ttft_ms: Percentiles::of(&runs.first_token_ms),
            tpot_ms: if_any(&runs.tpot_ms),
            e2e_ms: if_any(&runs.e2e_ms),
            errors: runs.errors,
        }
    }

    fn row(&self) -> Vec<String> {
        let percent = Spread {
            median: self.hit.median * 100.0,
            min: self.hit.min * 100.0,
            max: self.hit.max * 100.0,
        };
        let ttft = &self.ttft_ms;
        let medians = |ms: &Option<Percentiles>, decimals: usize| match ms {
            Some(ms) => format!("{:.decimals$} / {:.decimals$}", ms.p50.median, ms.p90.median),
            None => "-".to_owned(),
        };
        vec![
            self.router.clone(),
            percent.text(1),
            ttft.p50.text(0),
            ttft.p90.text(0),
            ttft.p99.text(0),
            medians(&self.tpot_ms, 1),
            medians(&self.e2e_ms, 0),
            self.errors.to_string(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_shown_only_if_runs_differ() {
        assert_eq!(Spread::of(&[3.0]).text(0), "3");
        assert_eq!(Spread::of(&[212.2, 230.0, 205.0]).text(0), "212 (205–230)");
    }

    #[test]
    fn best_setting_is_the_quickest_without_errors() {
        let runs = [
            ("a", 90.0, 0),
            ("a", 5.0, 1),
            ("a", 40.0, 0),
            ("a", 40.0, 0),
            ("b", 500.0, 3),
        ];
        let runs = runs.map(|(row, ms, errors)| Runs {
            row: row.to_owned(),
            first_token_ms: vec![Latency::of(vec![ms])],
            errors,
            ..Runs::default()
        });
        let best: Vec<bool> = RouterReport::all(&runs).iter().map(|router| router.best).collect();
        assert_eq!(best, [false, false, true, false, true]);
    }
}
