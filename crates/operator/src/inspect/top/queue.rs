//! The router's page of the queue, as tables.

use anyhow::Context;
use serde::Deserialize;
use serde_json::Value;

/// Time that the trends show.
pub const TREND_MS: u64 = 120_000;
const BARS: [char; 9] = ['·', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// The part of `/cairn/queue` that the tables show.
#[derive(Clone, Debug, Default, Deserialize)]
pub struct Queue {
    pools: Vec<Pool>,
    waiting: Vec<Row>,
    samples: Vec<Sample>,
}

#[derive(Clone, Debug, Deserialize)]
struct Pool {
    pool: String,
    engines: u64,
    engines_missing: u64,
    working_set_tokens: u64,
    working_set_limit: Option<u64>,
}

#[derive(Clone, Debug, Deserialize)]
struct Row {
    #[serde(flatten)]
    group: Group,
    requests: u64,
    longest_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
struct Group {
    pool: String,
    class: i32,
    tenant: String,
    reason: String,
}

#[derive(Clone, Debug, Deserialize)]
struct Sample {
    waiting: Vec<Row>,
}

impl Queue {
    /// Reads the page.
    pub fn parse(page: Value) -> anyhow::Result<Self> {
        serde_json::from_value(page)
            .context("the router's page of the queue has another format; use its release of cairn")
    }

    /// The pools, and then the requests that wait or have lately waited. Each table begins with a header row.
    pub fn tables(&self) -> [Vec<Vec<String>>; 2] {
        let titles = |titles: &[&str]| std::iter::once(titles.iter().map(|title| (*title).to_owned()).collect());
        let pools = self.pools.iter().map(|pool| {
            let limit = pool
                .working_set_limit
                .map_or("none".to_owned(), |limit| limit.to_string());
            let numbers = [pool.engines, pool.engines_missing, pool.working_set_tokens].map(|n| n.to_string());
            [std::slice::from_ref(&pool.pool), &numbers[..], &[limit]].concat()
        });
        let all = self
            .samples
            .iter()
            .flat_map(|sample| &sample.waiting)
            .chain(&self.waiting);
        let groups: std::collections::BTreeSet<&Group> = all.map(|row| &row.group).collect();
        let waiting = groups.into_iter().map(|group| {
            let value = |rows: &[Row], of: fn(&Row) -> u64| rows.iter().find(|row| row.group == *group).map_or(0, of);
            let trend = |of| {
                bars(
                    &self
                        .samples
                        .iter()
                        .map(|sample| value(&sample.waiting, of))
                        .collect::<Vec<_>>(),
                )
            };
            vec![
                group.pool.clone(),
                group.class.to_string(),
                if group.tenant.is_empty() { "-" } else { &group.tenant }.to_owned(),
                group.reason.clone(),
                value(&self.waiting, |row| row.requests).to_string(),
                trend(|row| row.requests),
                format!("{:.1} s", value(&self.waiting, |row| row.longest_ms) as f64 / 1e3),
                trend(|row| row.longest_ms),
            ]
        });
        [
            titles(&["POOL", "ENGINES", "MISSING", "WORKING SET", "LIMIT"])
                .chain(pools)
                .collect(),
            titles(&[
                "POOL",
                "CLASS",
                "TENANT",
                "REASON",
                "WAITING",
                "LAST 2 MIN",
                "LONGEST",
                "LAST 2 MIN",
            ])
            .chain(waiting)
            .collect(),
        ]
    }
}

/// One bar for each value. The largest is full.
fn bars(values: &[u64]) -> String {
    let top = values.iter().copied().max().unwrap_or(0).max(1);
    let bar = |value: &u64| BARS[(u128::from(*value) * 8).div_ceil(top.into()) as usize];
    values.iter().map(bar).collect()
}
