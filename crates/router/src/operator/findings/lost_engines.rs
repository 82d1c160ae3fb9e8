//! Finds pools that have lost engines. It reads the index's events, so a router that has restarted finds them too.

use std::collections::BTreeMap;

use cairn_checks::Check;
use cairn_checks::thresholds::LOST_ENGINES_REPORTED_FOR;
use cairn_index::{Event, EventKind};

use super::list::{Findings, WARNING};

/// `engines_of` counts a pool's engines that don't drain.
pub(super) fn check<'a>(
    events: impl Iterator<Item = &'a Event>,
    engines_of: impl Fn(&str) -> usize,
    now_ms: u64,
    findings: &mut Findings,
) {
    // The lost engines, the pool's engines before that, and the last loss.
    let mut pools = BTreeMap::<&str, (u32, u32, &Event)>::new();
    let since_ms = now_ms.saturating_sub(LOST_ENGINES_REPORTED_FOR.as_millis() as u64);
    for event in events.filter(|event| event.check.is_empty() && event.at_ms >= since_ms) {
        let pool = event.pool.as_str();
        let (lost, before) = pools.get(pool).map_or((0, 0), |(lost, before, _)| (*lost, *before));
        if event.kind != EventKind::EnginesLost {
            pools.retain(|other, _| *other != pool || event.engines < before);
        } else if event.engines > 0 {
            pools.insert(
                pool,
                (lost.saturating_add(event.count), before.max(event.engines), event),
            );
        }
    }

    for (pool, (lost, before, loss)) in pools {
        if let missing @ 1.. = (before as usize).saturating_sub(engines_of(pool)).min(lost as usize) {
            pool.clone_into(&mut findings.pool);
            findings.add(
                WARNING,
                Check::EnginesLost,
                format!("it has lost {missing} of its engines, whose agent fell silent without a drain; the latest: {}", loss.detail),
                "start the agent and its engines; nothing if they were meant to go, and this ends an hour after the loss",
            );
        }
    }
    findings.pool.clear();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loss_is_reported_for_an_hour_or_until_it_is_replaced() {
        let event = |kind, count, engines| Event {
            at_ms: 1_000,
            kind,
            pool: "m".into(),
            check: String::new(),
            count,
            engines,
            detail: "http://e".into(),
        };
        let lost = |before| event(EventKind::EnginesLost, 3, before);
        let left = |after| event(EventKind::EnginesLeft, 3, after);
        let joined = |after| event(EventKind::EnginesJoined, 3, after);
        for (events, engines, now_s, missing) in [
            (vec![lost(6)], 3, 3_600, Some(3)),
            (vec![lost(6)], 3, 3_602, None),
            (vec![lost(6)], 5, 2, Some(1)),
            (vec![lost(6)], 6, 2, None),
            (vec![joined(6), lost(6), lost(3)], 0, 2, Some(6)),
            // A rolling update replaces no lost engine, and a scale-in after the replacement loses none.
            (vec![lost(6), left(0), joined(3)], 3, 2, Some(3)),
            (vec![lost(6), joined(6), left(3)], 3, 2, None),
            (vec![joined(9), lost(0), left(3)], 3, 2, None),
        ] {
            let mut findings = Findings::default();
            check(events.iter(), |_| engines, now_s * 1_000, &mut findings);
            let found = findings
                .all
                .first()
                .map(|found| found.problem.split(' ').nth(3).unwrap().parse::<u32>().unwrap());
            assert_eq!(found, missing, "{events:?} {engines} {now_s}");
        }
    }
}
