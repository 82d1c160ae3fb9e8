//! The work and the latency of each model, priority class and tenant.

use std::collections::BTreeMap;

use cairn_cli::output;
use cairn_router::pages::traffic as page;
use serde_json::{Value, json};

use super::cells::{count, head, or_dash, share};

/// A sum of routers' rows, or a row from Prometheus, whose counts are fractions.
#[derive(Default)]
pub(super) struct Row {
    pub requests: f64,
    pub failed: f64,
    pub invalid: f64,
    pub input_tokens: f64,
    pub output_tokens: f64,
    pub slo_requests: f64,
    pub slo_met: f64,
    pub ttft_buckets: Vec<Bucket>,
    pub tpot_buckets: Vec<Bucket>,
}

pub(super) type Bucket = page::Bucket<f64>;

/// Rows by the name of a pool or a tenant, and by class.
pub(super) type Table = BTreeMap<(String, String), Row>;

/// All requests, summed in two ways.
#[derive(Default)]
pub(super) struct Traffic {
    pub seconds: u64,
    pub by_pool: Table,
    /// Without the requests that have no tenant.
    pub by_tenant: Table,
}

impl Row {
    fn add(&mut self, other: &page::Row) {
        self.requests += other.requests as f64;
        self.failed += other.failed as f64;
        self.invalid += other.invalid as f64;
        self.input_tokens += other.input_tokens as f64;
        self.output_tokens += other.output_tokens as f64;
        self.slo_requests += other.slo_requests as f64;
        self.slo_met += other.slo_met as f64;

        let fractional = |&(lower, upper, count): &page::Bucket| (lower, upper, count as f64);
        self.ttft_buckets.extend(other.ttft_buckets.iter().map(fractional));
        self.tpot_buckets.extend(other.tpot_buckets.iter().map(fractional));
    }

    /// The median and the 95th percentile of TTFT and of TPOT, in ms.
    fn latencies(&self) -> [Option<f64>; 4] {
        let (ttft, tpot) = (&self.ttft_buckets, &self.tpot_buckets);
        [(ttft, 0.5), (ttft, 0.95), (tpot, 0.5), (tpot, 0.95)].map(|(buckets, share)| quantile(buckets, share))
    }

    /// The latencies as text. The last bucket has only a lower bound.
    fn latency_cells(&self) -> [String; 4] {
        let latencies = self.latencies();
        std::array::from_fn(|at| {
            let Some(ms) = latencies[at] else {
                return "-".to_owned();
            };
            let buckets = [&self.ttft_buckets, &self.tpot_buckets][at / 2];
            let is_open = |(lower, upper, count): &Bucket| upper.is_none() && *count > 0.0 && ms >= *lower;
            let sign = if buckets.iter().any(is_open) { "> " } else { "" };
            if ms >= 999.5 {
                format!("{sign}{:.1} s", ms / 1e3)
            } else {
                format!("{sign}{ms:.0} ms")
            }
        })
    }
}

impl Traffic {
    /// Adds a router's `/cairn/traffic`.
    pub(super) fn add(&mut self, table: &page::Table) {
        self.seconds = self.seconds.max(table.seconds);
        for row in &table.rows {
            self.by_pool
                .entry((row.pool.clone(), row.class.clone()))
                .or_default()
                .add(row);
            if !row.tenant.is_empty() {
                self.by_tenant
                    .entry((row.tenant.clone(), row.class.clone()))
                    .or_default()
                    .add(row);
            }
        }
    }

    pub(super) fn to_json(&self) -> Value {
        let rows = |table: &Table, key: &str| {
            let rows = table.iter().map(|((name, class), row)| {
                let [ttft_p50_ms, ttft_p95_ms, tpot_p50_ms, tpot_p95_ms] = row.latencies();
                json!({key: name, "class": class, "requests": row.requests, "failed": row.failed, "invalid": row.invalid,
                    "input_tokens": row.input_tokens, "output_tokens": row.output_tokens, "slo_requests": row.slo_requests,
                    "slo_met": row.slo_met, "ttft_p50_ms": ttft_p50_ms, "ttft_p95_ms": ttft_p95_ms, "tpot_p50_ms": tpot_p50_ms,
                    "tpot_p95_ms": tpot_p95_ms})
            });
            rows.collect::<Value>()
        };
        json!({"seconds": self.seconds, "by_pool": rows(&self.by_pool, "pool"), "by_tenant": rows(&self.by_tenant, "tenant")})
    }

    pub(super) fn print(&self) {
        print_table(&self.by_pool, "POOL");
        if !self.by_tenant.is_empty() {
            output::line("");
            print_table(&self.by_tenant, "TENANT");
        }
    }
}

fn print_table(table: &Table, first_head: &str) {
    let mut rows = vec![head(&[
        first_head,
        "CLASS",
        "FINISHED",
        "FAILED",
        "INVALID",
        "INPUT TOKENS",
        "OUTPUT TOKENS",
        "SLO ATTAINMENT",
        "TTFT p50",
        "TTFT p95",
        "TPOT p50",
        "TPOT p95",
    ])];
    for ((name, class), row) in table {
        let mut cells = vec![or_dash(name), or_dash(class)];
        cells.extend(
            [
                row.requests,
                row.failed,
                row.invalid,
                row.input_tokens,
                row.output_tokens,
            ]
            .map(count),
        );
        cells.push(share(row.slo_met, row.slo_requests));
        cells.extend(row.latency_cells());
        rows.push(cells);
    }
    output::table(&rows);
}

/// Interpolates as Prometheus' `histogram_quantile` does. A bucket may be listed several times, in any order.
fn quantile(buckets: &[Bucket], share: f64) -> Option<f64> {
    let mut sorted = Vec::from_iter(buckets.iter().filter(|(_, _, count)| *count > 0.0));
    sorted.sort_by(|a, b| a.0.total_cmp(&b.0));
    let mut rank = share * sorted.iter().map(|(_, _, count)| count).sum::<f64>();
    for equal in sorted.chunk_by(|a, b| a.0 == b.0) {
        let (lower, upper, _) = *equal[0];
        let count: f64 = equal.iter().map(|(_, _, count)| count).sum();
        if rank <= count {
            return Some(lower + (upper.unwrap_or(lower) - lower) * rank / count);
        }
        rank -= count;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_those_of_all_routers_requests() {
        let mut traffic = Traffic::default();
        for (tenant, ttft_buckets) in [
            ("a", vec![(10.0, Some(20.0), 40)]),
            ("a", vec![(10.0, Some(20.0), 40), (1_000.0, Some(2_000.0), 10)]),
            ("b", vec![(5_000.0, None, 10)]),
        ] {
            let rows = vec![page::Row {
                pool: "m".into(),
                tenant: tenant.into(),
                requests: 1,
                ttft_buckets,
                ..page::Row::default()
            }];
            traffic.add(&page::Table { seconds: 9, rows });
        }
        let of = |table: &Table, name: &str| table[&(name.to_owned(), String::new())].latencies();
        assert_eq!(of(&traffic.by_pool, "m"), [Some(16.25), Some(5_000.0), None, None]);
        let cells = traffic.by_pool[&("m".to_owned(), String::new())].latency_cells();
        assert_eq!(cells, ["16 ms", "> 5.0 s", "-", "-"]);
        assert_eq!(of(&traffic.by_tenant, "a")[1], Some(1_550.0));
        assert_eq!(traffic.to_json()["by_tenant"][0]["requests"], 2.0);
    }
}
