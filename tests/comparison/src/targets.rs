//! Performance targets, mostly relative to the best other index, and whether this run meets the targets.

use serde_json::{Value, json};

use crate::rows::{Row, best_other};
use crate::workload::Workload;

/// A target and its result.
pub struct Target {
    name: String,
    result: f64,
    limit: f64,
    unit: &'static str,
    /// The result must be at least `limit`; otherwise at most.
    at_least: bool,
    /// The baseline of the result, or the method of measurement.
    reference: String,
}

impl Target {
    /// Whether the result is within the limit.
    pub fn is_met(&self) -> bool {
        if self.at_least {
            self.result >= self.limit
        } else {
            self.result <= self.limit
        }
    }

    /// The result as a line of text.
    pub fn line(&self) -> String {
        let (verdict, relation) = (
            if self.is_met() { "ok" } else { "MISSED" },
            if self.at_least { ">=" } else { "<=" },
        );
        format!(
            "{verdict:7} {}: {:.2} {unit} (target {relation} {} {unit}; reference: {})",
            self.name,
            self.result,
            self.limit,
            self.reference,
            unit = self.unit
        )
    }

    /// For the JSON report.
    pub fn to_json(&self) -> Value {
        json!({
            "what": self.name, "reached": self.result, "mark": self.limit, "unit": self.unit,
            "at_least": self.at_least, "against": self.reference, "holds": self.is_met(),
        })
    }
}

/// Limits for one workload, relative to the best other index: ingest must be at least this factor faster, and the other
/// metrics at most this share.
struct Limits {
    ingest: f64,
    p50: f64,
    p99: Option<f64>,
    bytes: f64,
}

/// The targets relative to other indexes, for all measured workloads.
pub fn compared(measured: &[(Workload, Vec<Row>)]) -> Vec<Target> {
    let mut targets = Vec::new();
    for (workload, rows) in measured {
        let caches = &workload.caches;
        let name = workload.label();
        let key = (workload.name, caches.workers);
        if caches.holes == 0.0 {
            let limits = match key {
                ("conversation-16", 64) => Some(Limits {
                    ingest: 4.0,
                    p50: 0.5,
                    p99: Some(0.5),
                    bytes: 0.25,
                }),
                ("conversation-16", 1_000) => Some(Limits {
                    ingest: 4.0,
                    p50: 0.5,
                    p99: None,
                    bytes: 0.2,
                }),
                ("sharegpt-16", 64) => Some(Limits {
                    ingest: 3.0,
                    p50: 0.8,
                    p99: None,
                    bytes: 0.3,
                }),
                _ => None,
            };
            if let Some(limits) = limits {
                index_targets(&name, rows, &limits, &mut targets);
            }
            if key == ("conversation-16", 64) {
                mirror_targets(&name, rows, &mut targets);
            }
        }
        if key == ("conversation-16", 64) && caches.holes == 1.0 {
            targets.extend(speed_up(&name, rows, "cairn", 4.0, true));
        }
        if key == ("conversation-16", 64) && caches.holes > 0.0 && caches.holes < 1.0 {
            targets.extend(cost_of_holes(&name, rows, measured));
        }
        for row in rows.iter().filter(|r| crate::rows::OURS.contains(&r.index)) {
            targets.extend(row.metric("wrong").map(|wrong| Target {
                name: format!("{name}: {} wrong results", row.index),
                result: wrong,
                limit: 0.0,
                unit: "wrong",
                at_least: false,
                reference: "the expected results".into(),
            }));
        }
    }
    targets
}

/// The targets for Cairn alone, except for measurements that were skipped.
pub fn cairn_only(scale: &Value, churn: &Value, huge: &Value) -> Vec<Target> {
    let us = |ns: &Value| Some(ns.as_f64()? / 1e3);
    let long = us(&scale["match_128k_p50_ns"]);
    let miss = us(&scale["miss"]["index_ns"]);
    let [with_writer, readers_only] =
        ["reads_per_s_beside_writer", "reads_per_s_alone"].map(|reads| scale[reads].as_f64());
    let reads = with_writer
        .zip(readers_only)
        .map(|(with_writer, readers_only)| with_writer / readers_only);
    let (rss, gib) = (churn["rss_ratio"].as_f64(), huge["gib_steady"].as_f64());
    let results = [
        (
            "match of 128,000 tokens over 1,000 workers, p50",
            long,
            5.0,
            "us",
            false,
            "wall time",
        ),
        ("match without any hit", miss, 0.15, "us", false, "wall time"),
        ("reads during writes", reads, 0.8, "x", true, "reads without writes"),
        ("memory after churn", rss, 1.3, "x", false, "its initial value"),
        ("100 million block locations", gib, 1.2, "GiB", false, "resident memory"),
    ];
    let target =
        |(name, result, limit, unit, at_least, reference): (&str, Option<f64>, f64, &'static str, bool, &str)| {
            Some(Target {
                name: name.to_owned(),
                result: result?,
                limit,
                unit,
                at_least,
                reference: reference.to_owned(),
            })
        };
    results.into_iter().filter_map(target).collect()
}

fn index_targets(name: &str, rows: &[Row], limits: &Limits, targets: &mut Vec<Target>) {
    targets.extend(speed_up(name, rows, "cairn", limits.ingest, false));
    targets.extend(share(name, rows, "cairn", "match_p50_ns", limits.p50));
    if let Some(p99) = limits.p99 {
        targets.extend(share(name, rows, "cairn", "match_p99_ns", p99));
    }
    targets.extend(share(name, rows, "cairn", "bytes_per_membership", limits.bytes));
}

fn mirror_targets(name: &str, rows: &[Row], targets: &mut Vec<Target>) {
    targets.extend(speed_up(name, rows, "cairn+mirror", 1.0, false));
    targets.extend(share(name, rows, "cairn+mirror", "bytes_per_membership", 1.1));
}

fn find<'a>(rows: &'a [Row], index: &str) -> Option<&'a Row> {
    rows.iter().find(|r| r.index == index)
}

/// Ingest speed relative to the fastest other index; with `exact` only to indexes whose query results are all correct.
fn speed_up(name: &str, rows: &[Row], ours: &str, limit: f64, exact: bool) -> Option<Target> {
    let metric = "ingest_cpu_ns_per_block";
    let (best, whose) = best_other(rows, metric, exact)?;
    Some(Target {
        name: format!("{name}: {ours} ingest speed"),
        result: best / find(rows, ours)?.metric(metric)?,
        limit,
        unit: "x",
        at_least: true,
        reference: format!(
            "{whose}{}",
            if exact {
                ", the fastest with correct results"
            } else {
                ""
            }
        ),
    })
}

/// A metric relative to the best other index.
fn share(name: &str, rows: &[Row], ours: &str, metric: &str, limit: f64) -> Option<Target> {
    let (best, whose) = best_other(rows, metric, false)?;
    Some(Target {
        name: format!("{name}: {ours} {metric}"),
        result: find(rows, ours)?.metric(metric)? / best,
        limit,
        unit: "x",
        at_least: false,
        reference: whose.into(),
    })
}

/// Ingest time with random evictions relative to strict LRU.
fn cost_of_holes(name: &str, rows: &[Row], measured: &[(Workload, Vec<Row>)]) -> Option<Target> {
    let metric = "ingest_cpu_ns_per_block";
    let (_, whole) = measured
        .iter()
        .find(|(w, _)| w.name == "conversation-16" && w.caches.workers == 64 && w.caches.holes == 0.0)?;
    Some(Target {
        name: format!("{name}: cairn ingest with holes"),
        result: find(rows, "cairn")?.metric(metric)? / find(whole, "cairn")?.metric(metric)?,
        limit: 1.5,
        unit: "x",
        at_least: false,
        reference: "its own speed without holes".into(),
    })
}
