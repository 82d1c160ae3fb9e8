//! `docs/metrics.md` lists all metrics.

use std::collections::BTreeSet;

/// The sources that register metrics, with the prefix of the metric names.
const REGISTERED: [(&str, &str); 14] = [
    ("", include_str!("../../../telemetry/src/exporter/losses.rs")),
    (
        "cairn_router_",
        include_str!("../../../router/src/metrics/savings/engines.rs"),
    ),
    (
        "cairn_router_",
        include_str!("../../../router/src/metrics/savings/computed.rs"),
    ),
    (
        "cairn_router_",
        include_str!("../../../router/src/metrics/traffic_series.rs"),
    ),
    ("cairn_router_", include_str!("../../../router/src/metrics/queue.rs")),
    ("cairn_router_", include_str!("../../../router/src/metrics.rs")),
    ("cairn_router_", include_str!("../../../router/src/metrics/savings.rs")),
    ("", include_str!("../../../agent/src/metrics.rs")),
    ("", include_str!("../../../agent/src/metrics/directories.rs")),
    ("", include_str!("../../../index-node/src/metrics.rs")),
    ("", include_str!("../../../tier/src/metrics.rs")),
    ("", include_str!("../../../telemetry/src/credential_metrics.rs")),
    ("", include_str!("../../../telemetry/src/log_queue.rs")),
    ("", include_str!("../../../telemetry/src/metrics.rs")),
];

/// The names that a source registers: the first texts in calls of these functions.
fn registered_in(source: &str) -> impl Iterator<Item = &str> {
    let calls = [
        "register(",
        "register_with_unit(",
        "add(",
        "add_seconds(",
        "add_histogram(",
    ];
    let arguments = calls.into_iter().flat_map(move |call| source.split(call).skip(1));
    arguments.filter_map(|arguments| {
        let (before, rest) = arguments.split_once('"')?;
        let is_first = before.chars().all(|c| c.is_whitespace() || "r,".contains(c));
        is_first.then_some(rest.split_once('"')?.0)
    })
}

#[test]
fn every_metric_is_documented() {
    let names = |(prefix, source): (&'static str, &'static str)| {
        registered_in(source).map(move |name| format!("{prefix}{name}"))
    };
    let registered: BTreeSet<String> = REGISTERED.into_iter().flat_map(names).collect();
    assert!(registered.len() > 100, "{registered:?}");
    let page = include_str!("../../../../docs/metrics.md");
    let documented = page.split('`').filter(|word| word.starts_with("cairn_")).map(|shown| {
        // Suffixes that a scrape adds for the metric's type and unit.
        let endings = ["", "_total", "_bytes", "_bytes_total"];
        let mut names = endings.iter().filter_map(|ending| shown.strip_suffix(*ending));
        let name = names.find(|name| registered.contains(*name));
        name.unwrap_or_else(|| panic!("{shown} isn't registered")).to_owned()
    });
    assert_eq!(documented.collect::<BTreeSet<String>>(), registered);
}
