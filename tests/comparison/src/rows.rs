//! Results of each index: medians over the rounds, as JSON and as a table.

use std::fmt::Write;

use serde_json::{Map, Value, json};

use crate::workload::Workload;

/// Names of Cairn's own indexes.
pub const OURS: [&str; 3] = ["cairn", "cairn+mirror", "cairn+mirror/1% lost"];
/// Names of the baselines, which targets don't compare with.
const BASELINES: [&str; 3] = ["harness", "map-of-sets", "sharded-map"];

/// Results of one index on one workload.
pub struct Row {
    /// Name of the index.
    pub index: &'static str,
    metrics: Map<String, Value>,
}

impl Row {
    /// The median of each metric over the rounds.
    pub fn from_rounds(index: &'static str, rounds: &[Value]) -> Self {
        let mut metrics = Map::new();
        for name in rounds.iter().filter_map(Value::as_object).flat_map(Map::keys) {
            if metrics.contains_key(name) {
                continue;
            }
            let mut values: Vec<f64> = rounds.iter().filter_map(|r| r[name].as_f64()).collect();
            values.sort_by(f64::total_cmp);
            let Some(median) = values.get(values.len() / 2) else {
                metrics.insert(name.clone(), Value::Null);
                continue;
            };
            let is_integer = matches!(
                name.as_str(),
                "wrong" | "matches" | "refused" | "rss_bytes" | "match_p50_ns" | "match_p99_ns"
            );
            let median = if is_integer {
                json!(*median as u64)
            } else {
                json!((median * 100.0).round() / 100.0)
            };
            metrics.insert(name.clone(), median);
        }
        let ingests = rounds
            .iter()
            .filter(|r| !r["ingest_cpu_ns_per_block"].is_null())
            .count();
        metrics.insert("rounds".into(), json!(ingests));
        Self { index, metrics }
    }

    /// One metric, if measured.
    pub fn metric(&self, name: &str) -> Option<f64> {
        self.metrics.get(name)?.as_f64()
    }

    /// Whether there were queries and all results were correct.
    pub fn is_exact(&self) -> bool {
        self.metric("wrong") == Some(0.0) && self.metric("matches").is_some_and(|n| n > 0.0)
    }

    fn is_other(&self) -> bool {
        !OURS.contains(&self.index) && !BASELINES.contains(&self.index)
    }

    /// The row in the JSON report.
    pub fn to_json(&self, workload: &Workload) -> Value {
        let caches = &workload.caches;
        let mut row = Map::new();
        row.insert("index".into(), json!(self.index));
        row.insert("workload".into(), json!(workload.name));
        row.insert("workers".into(), json!(caches.workers));
        row.insert("capacity".into(), json!(caches.capacity));
        row.insert("holes".into(), json!(caches.holes));
        row.extend(self.metrics.clone());
        Value::Object(row)
    }
}

/// The lowest value of a metric among the other indexes, and the name of that index. With `exact`, only indexes whose results are
/// all correct count.
pub fn best_other<'a>(rows: &'a [Row], metric: &str, exact: bool) -> Option<(f64, &'a str)> {
    let others = rows.iter().filter(|r| r.is_other() && (!exact || r.is_exact()));
    let values = others.filter_map(|r| Some((r.metric(metric)?, r.index)));
    values.min_by(|a, b| a.0.total_cmp(&b.0))
}

const COLUMNS: [(&str, &str); 10] = [
    ("ingest_cpu_ns_per_block", "ingest ns"),
    ("match_p50_ns", "p50 ns"),
    ("match_p99_ns", "p99 ns"),
    ("match_cold_p50_ns", "cold p50"),
    ("match_cpu_ns", "CPU ns"),
    ("bytes_per_membership", "B/location"),
    ("rss_bytes", "RSS MB"),
    ("wrong", "wrong"),
    ("matches", "matches"),
    ("refused", "refused"),
];

/// The results on one workload as text, with Cairn's metrics relative to the best other index.
pub fn table(label: &str, rows: &[Row]) -> String {
    let mut out = String::new();
    let _ = writeln!(out, "\n{label}");
    let _ = write!(out, "  {:22}", "index");
    for (_, header) in COLUMNS {
        let _ = write!(out, "{header:>11}");
    }
    out.push('\n');
    for row in rows {
        let _ = write!(out, "  {:22}", row.index);
        for (name, _) in COLUMNS {
            let scale = if name == "rss_bytes" { 1e-6 } else { 1.0 };
            match row.metric(name) {
                Some(value) if matches!(name, "wrong" | "matches" | "refused") => {
                    let _ = write!(out, "{value:>11.0}");
                }
                Some(value) => {
                    let _ = write!(out, "{:>11.1}", value * scale);
                }
                None => {
                    let _ = write!(out, "{:>11}", "-");
                }
            }
        }
        out.push('\n');
    }
    for ours in OURS {
        let Some(row) = rows.iter().find(|r| r.index == ours) else {
            continue;
        };
        let ratios = COLUMNS[..6].iter().filter_map(|(name, header)| {
            let (best, other) = best_other(rows, name, false)?;
            Some(format!("{header} {:.2} x {other}", row.metric(name)? / best))
        });
        let _ = writeln!(
            out,
            "  {ours} relative to the best other index: {}",
            ratios.collect::<Vec<_>>().join(", ")
        );
    }
    out
}
