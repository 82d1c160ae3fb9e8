//! The router's page of the queue, as tables.

use cairn_router::pages::queue::{Group, Queue, Row};

/// Time that the trends show.
pub const TREND_MS: u64 = 120_000;
const BARS: [char; 9] = ['·', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// The pools, and then the requests that wait or have lately waited. Each table begins with a header row.
pub fn tables(queue: &Queue) -> [Vec<Vec<String>>; 2] {
    let titles = |titles: &[&str]| std::iter::once(titles.iter().map(|title| (*title).to_owned()).collect());
    let pools = queue.pools.iter().map(|pool| {
        let demand = &pool.demand;
        let limit = demand
            .working_set_limit
            .map_or("none".to_owned(), |limit| limit.to_string());
        let numbers = [
            demand.engines.to_string(),
            demand.engines_missing.to_string(),
            demand.working_set_tokens.to_string(),
        ];
        [std::slice::from_ref(&pool.pool), &numbers[..], &[limit]].concat()
    });
    let all = queue
        .samples
        .iter()
        .flat_map(|sample| &sample.waiting)
        .chain(&queue.waiting);
    let groups: std::collections::BTreeSet<&Group> = all.map(|row| &row.group).collect();
    let waiting = groups.into_iter().map(|group| {
        let value = |rows: &[Row], of: fn(&Row) -> u64| rows.iter().find(|row| row.group == *group).map_or(0, of);
        let trend = |of| {
            bars(
                &queue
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
            value(&queue.waiting, |row| row.requests as u64).to_string(),
            trend(|row| row.requests as u64),
            format!("{:.1} s", value(&queue.waiting, |row| row.longest_ms) as f64 / 1e3),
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

/// One bar for each value. The largest is full.
fn bars(values: &[u64]) -> String {
    let top = values.iter().copied().max().unwrap_or(0).max(1);
    let bar = |value: &u64| BARS[(u128::from(*value) * 8).div_ceil(top.into()) as usize];
    values.iter().map(bar).collect()
}
