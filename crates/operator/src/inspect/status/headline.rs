//! The first lines of `cairn status`: whether the fleet serves, and what needs attention.

use std::collections::BTreeSet;

use cairn_cli::output::counted;
use cairn_proto::v1::{Finding, PoolSummary, StatusReply};

use super::configuration::is_lacking;

/// Most names in one line. The tables below it have all.
const NAMES_MAX: usize = 3;
/// As errors, these findings mean that a pool has engines, but serves no request.
const POOL_OUTAGES: [&str; 2] = ["no_decode_engine", "no_prefill_engine"];

/// The verdict, and a line for each kind of trouble.
pub(super) fn lines(status: &StatusReply) -> Vec<String> {
    let heard = status.routers.iter().filter(|router| router.silent_ms == 0);
    let (lacking, configured): (Vec<_>, Vec<_>) = heard.partition(|router| is_lacking(router));
    let remedy = match status.configuration {
        None => "Run `cairn apply FILE`.",
        Some(_) => "`cairn doctor` says why.",
    };
    let mut lines = match (lacking.len() as u64, configured.is_empty()) {
        (0, _) => vec![verdict(status)],
        (_, true) => vec![format!(
            "The fleet isn't serving: no router has a configuration, so requests get status 503. {remedy}"
        )],
        (count, false) => vec![
            verdict(status),
            format!(
                "Requests get status 503 at {} without a configuration. {remedy}",
                counted(count, "router")
            ),
        ],
    };

    if status.workers.is_empty() {
        lines.push("The index knows no workers. Check that an agent is running and can reach this index.".to_owned());
    }
    let unreachable = status.workers.iter().filter(|worker| worker.reason == "unreachable");
    let unreachable: BTreeSet<&str> = unreachable.map(|worker| worker.engine_url.as_str()).collect();
    if !unreachable.is_empty() {
        lines.push(format!("Unreachable: {}.", listed(unreachable)));
    }
    if status.leader == 0 {
        lines.push("The index has no leader, so routers decide from their last view of the caches.".to_owned());
    }
    let count = |severity: &str| {
        let found = status.findings.iter().filter(|found| found.severity == severity);
        let count = found.count() as u64;
        (count > 0).then(|| counted(count, severity))
    };
    let counts: Vec<String> = ["error", "warning"].into_iter().filter_map(count).collect();
    if !counts.is_empty() {
        let counts = counts.join(" and ");
        lines.push(format!(
            "Routers report {counts}, listed at the end. `cairn doctor` says what to change."
        ));
    }
    lines
}

/// Only routers know whether they can use an engine, so their reports decide.
fn verdict(status: &StatusReply) -> String {
    let serves = |pool: &&PoolSummary| {
        let is_outage = |found: &Finding| {
            found.pool == pool.pool && found.severity == "error" && POOL_OUTAGES.contains(&found.check.as_str())
        };
        pool.engines > 0 && !status.findings.iter().any(is_outage)
    };
    let (served, unserved): (Vec<_>, Vec<_>) = status.pools.iter().partition(serves);
    let engines = counted(served.iter().map(|pool| u64::from(pool.engines)).sum::<u64>(), "engine");
    let models = counted(served.len() as u64, "model");
    let lacking = listed(unserved.iter().map(|pool| pool.pool.as_str()).collect());
    match (served.is_empty(), unserved.is_empty()) {
        (true, true) => "No router has reported a model in the last seconds. The fleet serves nothing, unless its routers have just \
                         started, or can't reach this index."
            .to_owned(),
        (true, false) => format!("The fleet isn't serving: no engine can take requests for {lacking}."),
        (false, false) => {
            format!("The fleet is serving {models} with {engines}, but no engine can take requests for {lacking}.")
        }
        (false, true) => format!("The fleet is serving {models} with {engines}."),
    }
}

fn listed(names: BTreeSet<&str>) -> String {
    let more = names.len().saturating_sub(NAMES_MAX);
    let first = Vec::from_iter(names.into_iter().take(NAMES_MAX)).join(", ");
    match more {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::v1::{RouterState, RouterStatus, WorkerStatus};

    use super::*;

    fn status(pools: &[(&str, u32)]) -> StatusReply {
        let summary = |&(pool, engines): &(&str, u32)| PoolSummary {
            pool: pool.to_owned(),
            engines,
            ..PoolSummary::default()
        };
        StatusReply {
            leader: 1,
            pools: pools.iter().map(summary).collect(),
            workers: vec![WorkerStatus::default()],
            ..StatusReply::default()
        }
    }

    #[test]
    fn verdict_follows_the_engines_that_routers_can_use() {
        let check = |pools: &[(&str, u32)], expected: &str| assert_eq!(lines(&status(pools)), [expected]);
        check(&[("a", 3), ("b", 1)], "The fleet is serving 2 models with 4 engines.");
        check(
            &[("a", 0)],
            "The fleet isn't serving: no engine can take requests for a.",
        );
        check(
            &[("a", 1), ("b", 0), ("c", 0), ("d", 0), ("e", 0)],
            "The fleet is serving 1 model with 1 engine, but no engine can take requests for b, c, d and 1 more.",
        );
        assert!(verdict(&status(&[])).starts_with("No router has reported"));
    }

    #[test]
    fn one_role_alone_serves_unless_routers_call_it_an_error() {
        for (severity, start) in [
            ("warning", "The fleet is serving"),
            ("error", "The fleet isn't serving"),
        ] {
            let mut status = status(&[("a", 2)]);
            status.findings.push(Finding {
                check: "no_decode_engine".to_owned(),
                severity: severity.to_owned(),
                pool: "a".to_owned(),
                ..Finding::default()
            });
            let lines = lines(&status);
            assert!(lines[0].starts_with(start), "{lines:?}");
            assert!(
                lines[1].starts_with(&format!("Routers report 1 {severity},")),
                "{lines:?}"
            );
        }
    }

    #[test]
    fn routers_without_a_configuration_serve_nothing() {
        let router = |(follows_cluster, silent_ms)| RouterStatus {
            state: Some(RouterState {
                follows_cluster,
                ..RouterState::default()
            }),
            silent_ms,
            ..RouterStatus::default()
        };
        let mut status = status(&[("a", 2)]);
        status.routers = [(true, 0), (false, 9_000)].map(router).into();
        assert!(lines(&status)[0].starts_with("The fleet isn't serving: no router has a configuration"));
        status.routers.push(router((false, 0)));
        assert_eq!(
            lines(&status),
            [
                "The fleet is serving 1 model with 2 engines.",
                "Requests get status 503 at 1 router without a configuration. Run `cairn apply FILE`."
            ]
        );
    }

    #[test]
    fn engine_is_named_once_for_all_its_ranks() {
        let mut status = status(&[("a", 1)]);
        let rank = |rank| WorkerStatus {
            engine_url: "http://e".to_owned(),
            reason: "unreachable".to_owned(),
            rank,
            ..WorkerStatus::default()
        };
        status.workers.extend([rank(0), rank(1)]);
        status.leader = 0;
        let lines = lines(&status);
        assert_eq!(lines[1], "Unreachable: http://e.");
        assert!(lines[2].starts_with("The index has no leader"));
    }
}
