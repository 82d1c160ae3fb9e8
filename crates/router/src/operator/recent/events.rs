//! The latest changes of the fleet: workers that joined, left, drain, fail, stall or recover, and caches that aren't known exactly.

use std::collections::{BTreeMap, HashMap, VecDeque};

use cairn_index::{SyncState, WorkerId};
use cairn_routing::Condition;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};

use crate::fleet::Fleet;
use crate::fleet::engines::Health;

/// Number of events kept.
const EVENTS_MAX: usize = 500;
/// Maximum number of workers that an event names.
const NAMES_MAX: usize = 5;

/// The kind of change to workers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    Joined,
    Left,
    DrainStarted,
    DrainEnded,
    Failing,
    Stalled,
    Recovered,
    CacheInexact,
    CacheExact,
}

/// One change of one or more workers of a pool.
#[derive(Serialize)]
struct Event {
    at_ms: u64,
    kind: Kind,
    pool: String,
    /// Number of workers.
    count: usize,
    /// The names of the first workers.
    workers: Vec<String>,
}

/// The last observed state of a worker.
struct Seen {
    name: String,
    pool: String,
    draining: bool,
    failing: bool,
    stalled: bool,
    exact: bool,
}

#[derive(Default)]
struct Log {
    events: VecDeque<Event>,
    /// `None` before the first fleet with workers.
    seen: Option<HashMap<WorkerId, Seen>>,
}

/// The events.
#[derive(Default)]
pub(crate) struct Events {
    log: Mutex<Log>,
}

impl Events {
    /// Compares the fleet with the fleet of the last call. Equal changes become one event.
    pub(crate) fn observe(&self, at_ms: u64, fleet: &Fleet, condition: impl Fn(WorkerId) -> Condition) {
        let now = fleet.workers().map(|(pool, worker)| {
            let condition = condition(worker.id);
            let failing = worker.engine.health() == Health::Unhealthy || condition.failures.is_some();
            let seen = Seen {
                name: worker.name(),
                pool: pool.name.clone(),
                draining: worker.draining,
                failing,
                stalled: condition.stalled.is_some() && !failing && !worker.engine.is_asleep(),
                exact: worker.sync_state == SyncState::Exact && !condition.hits.is_mispredicted(),
            };
            (worker.id, seen)
        });
        self.compare(at_ms, now.collect());
    }

    fn compare(&self, at_ms: u64, now: HashMap<WorkerId, Seen>) {
        let mut log = self.log.lock();
        if log.seen.is_none() && now.is_empty() {
            return;
        }
        // The workers of the first fleet were there before the router.
        let Some(before) = log.seen.take() else {
            log.seen = Some(now);
            return;
        };
        let mut changes: BTreeMap<(Kind, &str), Vec<&str>> = BTreeMap::new();
        for (id, worker) in &now {
            let Some(old) = before.get(id) else {
                changes
                    .entry((Kind::Joined, worker.pool.as_str()))
                    .or_default()
                    .push(&worker.name);
                continue;
            };
            for (was, is, begins, ends) in [
                (old.draining, worker.draining, Kind::DrainStarted, Kind::DrainEnded),
                (
                    old.failing,
                    worker.failing || (old.failing && worker.stalled),
                    Kind::Failing,
                    Kind::Recovered,
                ),
                (
                    old.stalled,
                    worker.stalled || (old.stalled && worker.failing),
                    Kind::Stalled,
                    Kind::Recovered,
                ),
                (old.exact, worker.exact, Kind::CacheExact, Kind::CacheInexact),
            ] {
                if was != is {
                    let kind = if is { begins } else { ends };
                    changes
                        .entry((kind, worker.pool.as_str()))
                        .or_default()
                        .push(&worker.name);
                }
            }
        }
        for (_, worker) in before.iter().filter(|(id, _)| !now.contains_key(id)) {
            changes
                .entry((Kind::Left, worker.pool.as_str()))
                .or_default()
                .push(&worker.name);
        }
        for ((kind, pool), mut workers) in changes {
            workers.sort_unstable();
            if log.events.len() == EVENTS_MAX {
                log.events.pop_front();
            }
            log.events.push_back(Event {
                at_ms,
                kind,
                pool: pool.to_owned(),
                count: workers.len(),
                workers: workers.iter().take(NAMES_MAX).map(ToString::to_string).collect(),
            });
        }
        log.seen = Some(now);
    }

    /// All events, newest first.
    pub(crate) fn to_json(&self) -> Value {
        let log = self.log.lock();
        json!({ "events": log.events.iter().rev().collect::<Vec<_>>() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fleet(workers: &[(u32, bool, bool)]) -> HashMap<WorkerId, Seen> {
        let seen = |&(id, draining, failing): &(u32, bool, bool)| {
            let seen = Seen {
                name: format!("w{id}"),
                pool: "m".into(),
                draining,
                failing,
                stalled: false,
                exact: true,
            };
            (WorkerId(id), seen)
        };
        workers.iter().map(seen).collect()
    }

    fn kinds(events: &Events) -> Vec<(String, u64)> {
        let all = events.to_json();
        let all = all["events"].as_array().unwrap().iter().rev();
        all.map(|e| (e["kind"].as_str().unwrap().to_owned(), e["count"].as_u64().unwrap()))
            .collect()
    }

    #[test]
    fn changes_become_events_and_the_first_fleet_does_not() {
        let events = Events::default();
        events.compare(1, fleet(&[]));
        events.compare(2, fleet(&[(1, false, false), (2, false, false)]));
        assert!(kinds(&events).is_empty());
        events.compare(
            3,
            fleet(&[(1, true, false), (2, false, true), (3, false, false), (4, false, false)]),
        );
        events.compare(4, fleet(&[(1, false, false), (3, false, false), (4, false, false)]));
        let expected = [
            ("joined", 2),
            ("drain_started", 1),
            ("failing", 1),
            ("left", 1),
            ("drain_ended", 1),
        ];
        assert_eq!(kinds(&events), expected.map(|(kind, count)| (kind.to_owned(), count)));
        assert_eq!(events.to_json()["events"][4]["workers"], json!(["w3", "w4"]));
    }

    #[test]
    fn old_events_are_dropped() {
        let events = Events::default();
        for round in 0..2 * EVENTS_MAX as u64 {
            events.compare(round, fleet(&[(1, round % 2 == 0, false)]));
        }
        assert_eq!(kinds(&events).len(), EVENTS_MAX);
    }
}
