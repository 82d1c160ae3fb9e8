//! The leader lists lasting findings, and engines that come and go, as events in the index.
//!
//! Each pool and check, and each pool's engines, make a few events a minute at most. The leader commits one event a second.

mod engines;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Weak;
use std::time::{Duration, Instant};

use cairn_index::{Change, Command, Event, EventKind, Events, FeatureLevel};
use cairn_proto::{Episodes, Step, StepKind};

use crate::config::Config;
use crate::history::now_ms;
use crate::node::Node;

const INTERVAL: Duration = Duration::from_secs(1);
/// A shorter finding is only in the routers' logs.
const FINDING_LASTS_MIN: Duration = Duration::from_secs(10);
/// Maximum number of events that wait for their commit, or for the feature level. The oldest are dropped.
const WAITING_MAX: usize = 600;
/// Maximum number of workers or engines that an event names.
const NAMES_MAX: usize = 4;

/// What a leader remembers during its term.
struct Term {
    number: u64,
    findings: Episodes,
    waiting: VecDeque<Event>,
}

/// Runs until the node is dropped.
pub(crate) async fn run(node: Weak<Node>) {
    let mut term = None::<Term>;
    let new = |config: &Config| engines::Engines::new(config.lease_ms.into(), config.lease_grace_ms.into());
    let Some(mut engines) = node.upgrade().map(|node| new(&node.config)) else {
        return;
    };
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Some(node) = node.upgrade() else { return };
        let (now, now_ms, leadership) = (Instant::now(), now_ms(), node.current_leadership());
        // A follower watches too, because its leader may be lost together with engines.
        engines.hear(|source| node.loads.age_of(source));
        let of_engines = node.consensus.read(|state| engines.observe(state.registry(), now_ms));
        if !leadership.leads {
            term = None;
            continue;
        }

        term.take_if(|term| term.number != leadership.term);
        let term = term.get_or_insert_with(|| Term {
            number: leadership.term,
            findings: (node.consensus).read(|state| resumed(&state.registry().events, now, now_ms)),
            waiting: VecDeque::new(),
        });
        let mut findings = node.loads.findings();
        findings.retain(|finding| finding.severity != "note");
        let of_findings = term.findings.observe(&findings, now).into_iter();
        term.waiting.extend(of_engines);
        term.waiting.extend(of_findings.map(|step| event_of(&step, now_ms)));
        term.waiting.drain(..term.waiting.len().saturating_sub(WAITING_MAX));

        // A commit that fails may still take effect, so it isn't repeated.
        if node.feature_level() >= FeatureLevel::KEYS
            && let Some(event) = term.waiting.pop_front()
            && let Err(status) = node.commit(&Command::ListEvent(event)).await
        {
            tracing::debug!(message = status.message(), "an event wasn't committed");
        }
    }
}

/// Takes over the findings whose end no earlier leader has listed.
fn resumed(events: &Events, now: Instant, now_ms: u64) -> Episodes {
    let mut open = BTreeMap::new();
    for event in events.iter() {
        match event.kind {
            EventKind::FindingBegan => open.insert((&event.pool, &event.check), event.at_ms),
            EventKind::FindingEnded => open.remove(&(&event.pool, &event.check)),
            _ => None,
        };
    }

    let mut episodes = Episodes::lasting(FINDING_LASTS_MIN);
    for ((pool, check), at_ms) in open {
        let began = now.checked_sub(Duration::from_millis(now_ms.saturating_sub(at_ms)));
        episodes.resume(pool, check, began.unwrap_or(now), now);
    }
    episodes
}

fn event_of(step: &Step<'_>, now_ms: u64) -> Event {
    let (kind, findings) = match &step.kind {
        StepKind::Began(findings) => (EventKind::FindingBegan, &findings[..]),
        StepKind::Spread(findings) => (EventKind::FindingSpread, &findings[..]),
        StepKind::Ended(_) => (EventKind::FindingEnded, &[][..]),
    };
    let places = findings.iter().flat_map(|finding| [&*finding.worker, &*finding.router]);
    let places = named(&Vec::from_iter(places.filter(|place| !place.is_empty())));
    let problem = findings.first().map_or("", |first| &first.problem);
    let detail = match &step.kind {
        StepKind::Ended(lasted) => format!("after {} s", lasted.as_secs()),
        _ if places.is_empty() => problem.to_owned(),
        _ => format!("{places}: {problem}"),
    };
    Event {
        at_ms: now_ms.saturating_sub(step.ago.as_millis() as u64),
        kind,
        pool: Change::plain(&step.pool),
        check: Change::plain(&step.check),
        count: findings.len() as u32,
        engines: 0,
        detail: Change::plain(&detail),
    }
}

/// The first names, and the number of the others.
fn named(names: &[&str]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((first, others @ [_, ..])) => format!("{} and {} more", first.join(", "), others.len()),
        _ => names.join(", "),
    }
}
