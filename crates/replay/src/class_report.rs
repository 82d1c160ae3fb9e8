//! The results of each priority class.

use cairn_page::{grouped, milliseconds, percent};
use serde::{Deserialize, Serialize};

use crate::latency::Latency;
use crate::report::Report;

/// The results of one priority class in one run.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ClassResults {
    /// The name in the trace.
    pub name: String,
    /// Higher numbers go first.
    pub priority: i32,
    /// Requests that were sent.
    pub requests: u64,
    /// Requests that were rejected.
    pub refused: u64,
    /// The share of the requests that met the SLOs; `None` without SLOs, and for a class that they don't judge.
    pub slo_attainment: Option<f64>,
    /// Time to first token; `None` if no request was served.
    pub ttft_ms: Option<Latency>,
    /// Time per output token; `None` if no response has two.
    pub tpot_ms: Option<Latency>,
    /// End-to-end latency.
    pub e2e_ms: Option<Latency>,
    /// Output tokens per second, from the class's first request to its last token.
    pub output_tokens_per_s: f64,
}

impl Report {
    /// A header, and a row for each policy and class with the means of all seeds; `None` unless there are several classes.
    pub(crate) fn class_table(&self) -> Option<Vec<Vec<String>>> {
        let header = [
            "policy",
            "class",
            "priority",
            "requests",
            "SLO attainment",
            "TTFT p50",
            "TTFT p99",
            "TPOT p50",
            "output tokens/s",
        ];
        let mut rows = vec![Vec::from(header.map(str::to_owned))];
        for (policy, runs) in self.by_policy() {
            for first in &runs[0].classes {
                let all = runs.iter().flat_map(|run| &run.classes);
                let seeds = all.filter(|class| (&class.name, class.priority) == (&first.name, first.priority));
                let cell = |of: fn(&ClassResults) -> Option<f64>, show: fn(f64) -> String| {
                    let values: Vec<f64> = seeds.clone().filter_map(of).collect();
                    match values.len() {
                        0 => "-".to_owned(),
                        count => show(values.iter().sum::<f64>() / count as f64),
                    }
                };
                rows.push(vec![
                    policy.to_owned(),
                    first.name.clone(),
                    first.priority.to_string(),
                    grouped(first.requests),
                    cell(|class| class.slo_attainment, percent),
                    cell(|class| Some(class.ttft_ms?.p50), milliseconds),
                    cell(|class| Some(class.ttft_ms?.p99), milliseconds),
                    cell(|class| Some(class.tpot_ms?.p50), milliseconds),
                    cell(
                        |class| Some(class.output_tokens_per_s),
                        |rate| grouped(rate.round() as u64),
                    ),
                ]);
            }
        }
        (rows.len() > 1).then_some(rows)
    }

    /// The table as text, followed by an empty line; empty unless there are several classes.
    pub(crate) fn class_text(&self) -> String {
        let Some(rows) = self.class_table() else {
            return String::new();
        };
        let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        let line = |row: &Vec<String>| {
            let cells = row.iter().enumerate().map(|(column, cell)| match column {
                0 | 1 => format!("{cell:<0$}", width(column)),
                _ => format!("{cell:>0$}", width(column)),
            });
            cells.collect::<Vec<_>>().join("  ") + "\n"
        };
        rows.iter().map(line).collect::<String>() + "\n"
    }
}
