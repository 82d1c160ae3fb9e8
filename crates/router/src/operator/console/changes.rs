//! What the console shows besides the events of workers: changes of the settings, and the index's history.

use cairn_index::{Change, Event, EventKind, History};

use crate::operator::Operator;
use crate::pages::fleet::Entry;

/// Maximum number of entries of each of the index's lists.
const LATEST_MAX: usize = 200;

/// The changes that operators have made, in the index or to this router's SLOs. The newest comes first.
pub(super) fn by_operators(operator: &Operator) -> Vec<Entry> {
    let history: History = operator.cluster.view().index().registry().history.clone();
    let entry = |change: &Change| Entry {
        at_ms: change.at_ms,
        kind: "change".into(),
        pool: String::new(),
        detail: match change.author.as_str() {
            "" => format!("{}: {}", change.action, change.detail),
            author => format!("{} by {author}: {}", change.action, change.detail),
        },
    };
    let mut all = Vec::from_iter(history.iter().rev().take(LATEST_MAX).map(entry));
    all.extend(operator.recent.slo_changes.lock().changes.iter().cloned());
    all.sort_by_key(|entry| std::cmp::Reverse(entry.at_ms));
    all
}

/// The index's events that the router's own don't tell.
pub(super) fn of_index(operator: &Operator) -> Vec<Entry> {
    let events = operator.cluster.view().index().registry().events.clone();
    let is_new = |event: &&Event| ![EventKind::EnginesJoined, EventKind::EnginesLeft].contains(&event.kind);
    let entry = |event: &Event| Entry {
        at_ms: event.at_ms,
        kind: event.kind.as_str().into(),
        pool: event.pool.clone(),
        detail: match event.check.as_str() {
            "" => event.detail.clone(),
            check => format!("[{check}] {}", event.detail),
        },
    };
    events.iter().rev().filter(is_new).take(LATEST_MAX).map(entry).collect()
}
