//! Compares each pool's engines with those that its last events have described.

use std::collections::BTreeMap;
use std::time::Duration;

use cairn_index::{Change, Event, EventKind, LeaseState, Registry};

/// A pool's changes are listed at most once in this time, and once more for a loss. An engine that returns meanwhile makes no event.
const INTERVAL_MS: u64 = 60_000;
/// By how much a change may be seen late.
const SLACK_MS: u64 = 3_000;

/// What the registry says of an engine. It is enough if one rank does.
#[derive(Default)]
struct State {
    source: String,
    is_silent: bool,
    is_draining: bool,
}

/// The engines of each pool by URL.
type Present = BTreeMap<String, BTreeMap<String, State>>;

pub(super) struct Engines {
    lease_ms: u64,
    grace_ms: u64,
    /// The version of the registry that was compared last.
    version: Option<u64>,
    pools: BTreeMap<String, Pool>,
}

#[derive(Default)]
struct Pool {
    engines: BTreeMap<String, Engine>,
    /// What no event has told yet, by the engine's URL.
    untold: BTreeMap<String, Untold>,
    /// The times from which the next changes and the next loss may be listed.
    next_ms: u64,
    next_loss_ms: u64,
}

#[derive(Default)]
struct Engine {
    source: String,
    /// Whether its agent reports. A lease outlasts that, above all through elections.
    reports: bool,
    /// The pool's size when its agent last reported, or 0 once the pool has had that size again. `None` if the node has only read
    /// the engine from its disk: in a backup, it may be long gone.
    size_before: Option<usize>,
    /// When its lease lapsed.
    lapsed_ms: Option<u64>,
    is_draining: bool,
    /// When it was last seen with a drain.
    drained_ms: Option<u64>,
}

struct Untold {
    kind: EventKind,
    at_ms: u64,
    /// For a loss, the pool's engines before it, or 0 once the pool has had as many again. For a join, the most that it has had since.
    size: usize,
}

impl Engines {
    pub(super) fn new(lease_ms: u64, grace_ms: u64) -> Self {
        Self {
            lease_ms,
            grace_ms,
            version: None,
            pools: BTreeMap::new(),
        }
    }

    /// Takes note of the age of each source's last report.
    pub(super) fn hear(&mut self, age_of: impl Fn(&str) -> Option<Duration>) {
        for engine in self.pools.values_mut().flat_map(|pool| pool.engines.values_mut()) {
            engine.reports = age_of(&engine.source).is_some_and(|age| age <= Duration::from_millis(SLACK_MS));
        }
    }

    /// The events that are due. The engines of the first registry were there before.
    pub(super) fn observe(&mut self, registry: &Registry, now_ms: u64) -> Vec<Event> {
        // A node that has just started may not have its state yet.
        if registry.seed.is_some() && self.version != Some(registry.version) {
            self.compare(present(registry), now_ms);
            if self.version.replace(registry.version).is_none() {
                self.take_as_read_from_disk();
            }
        }
        self.due(now_ms)
    }

    fn take_as_read_from_disk(&mut self) {
        for pool in self.pools.values_mut() {
            pool.untold.clear();
            for engine in pool.engines.values_mut() {
                (engine.reports, engine.size_before) = (false, None);
            }
        }
    }

    fn compare(&mut self, mut all: Present, now_ms: u64) {
        for name in all.keys() {
            self.pools.entry(name.clone()).or_default();
        }
        for (name, Pool { engines, untold, .. }) in &mut self.pools {
            let present = all.remove(name).unwrap_or_default();
            let mut tell = |url: &String, kind, size| {
                // This change undoes an untold one.
                if untold.remove(url).is_none() {
                    let at_ms = now_ms;
                    untold.insert(url.clone(), Untold { kind, at_ms, size });
                }
            };
            for engine in engines.values_mut().filter(|engine| engine.is_draining) {
                engine.drained_ms = Some(now_ms);
            }

            for (url, engine) in engines.extract_if(.., |url, _| !present.contains_key(url)) {
                let loss = engine.lapsed_ms.zip(engine.size_before).filter(|(lapsed_ms, _)| {
                    // An agent that returns removes its former engines before the grace ends.
                    let has_expired = now_ms + SLACK_MS >= lapsed_ms + self.grace_ms;
                    // Operators undo the drain of an engine once it has stopped for good.
                    let silent_ms = lapsed_ms.saturating_sub(self.lease_ms + SLACK_MS);
                    has_expired && engine.drained_ms.is_none_or(|at_ms| at_ms < silent_ms)
                });
                match loss {
                    Some((_, before)) => tell(&url, EventKind::EnginesLost, before),
                    None => tell(&url, EventKind::EnginesLeft, 0),
                }
            }
            for (url, state) in present {
                let engine = engines.entry(url).or_insert_with_key(|url| {
                    tell(url, EventKind::EnginesJoined, 0);
                    Engine {
                        reports: true,
                        ..Engine::default()
                    }
                });
                (engine.source, engine.is_draining) = (state.source, state.is_draining);
                engine.lapsed_ms = state.is_silent.then(|| engine.lapsed_ms.unwrap_or(now_ms));
            }
        }
    }

    fn due(&mut self, now_ms: u64) -> Vec<Event> {
        let mut events = Vec::new();
        for (name, pool) in &mut self.pools {
            pool.note_size();
            let has_loss = pool.untold.values().any(|own| own.kind == EventKind::EnginesLost);
            if has_loss && now_ms >= pool.next_loss_ms {
                pool.next_loss_ms = now_ms + INTERVAL_MS;
            } else if pool.untold.is_empty() || now_ms < pool.next_ms {
                continue;
            }
            pool.next_ms = now_ms + INTERVAL_MS;

            let untold = std::mem::take(&mut pool.untold);
            let stays = |engine: &&Engine| !engine.is_draining && engine.lapsed_ms.is_none();
            let present = pool.engines.values().filter(stays).count();
            for kind in [EventKind::EnginesLost, EventKind::EnginesLeft, EventKind::EnginesJoined] {
                let of_kind = || untold.iter().filter(|(_, own)| own.kind == kind);
                let urls = Vec::from_iter(of_kind().map(|(url, _)| url.as_str()));
                let size = of_kind().map(|(_, own)| own.size).max().unwrap_or(0);
                events.extend(of_kind().map(|(_, own)| own.at_ms).min().map(|at_ms| Event {
                    at_ms,
                    kind,
                    pool: Change::plain(name),
                    check: String::new(),
                    count: urls.len() as u32,
                    engines: match kind {
                        EventKind::EnginesLost => size as u32,
                        _ => present.max(size) as u32,
                    },
                    detail: Change::plain(&super::named(&urls)),
                }));
            }
        }
        self.pools
            .retain(|_, pool| !pool.engines.is_empty() || now_ms < pool.next_ms);
        events
    }
}

impl Pool {
    /// Counts the engines that report and don't drain. The count is noted at once, so that a later scale-in undoes no replacement.
    fn note_size(&mut self) {
        let is_live = |engine: &Engine| engine.reports && engine.lapsed_ms.is_none();
        let serves = |engine: &&Engine| is_live(engine) && !engine.is_draining;
        let size = self.engines.values().filter(serves).count();
        let unless_reached = |before: usize| if before <= size { 0 } else { before };
        // An engine that is silent now may return, and would then hide the loss of another.
        let silent = self.engines.values().filter(|engine| !is_live(engine));
        let whole = silent.filter_map(|engine| engine.size_before).fold(size, usize::max);

        for engine in self.engines.values_mut() {
            engine.size_before = if is_live(engine) {
                Some(whole)
            } else {
                engine.size_before.map(unless_reached)
            };
        }
        for own in self.untold.values_mut() {
            own.size = match own.kind {
                EventKind::EnginesJoined => own.size.max(size),
                _ => unless_reached(own.size),
            };
        }
    }
}

fn present(registry: &Registry) -> Present {
    let mut all = Present::new();
    for (_, worker) in registry.engines() {
        let of_pool = all.entry(worker.pool.clone()).or_default();
        let state = of_pool.entry(worker.spec.engine_url.clone()).or_default();
        if let Some(source) = registry.sources.get(&worker.source) {
            state.source.clone_from(&source.name);
            state.is_silent |= source.lease != LeaseState::Live;
        }
        state.is_draining |= worker.draining;
    }
    all
}

#[cfg(test)]
mod tests {
    use EventKind::{EnginesJoined, EnginesLeft, EnginesLost};

    use super::*;

    /// Each character is an engine: `u` is up, `k` is killed but has its lease, `s` has lost that, `d` drains, and `-` is absent.
    /// Returns each event's second, kind, count and engines.
    fn step(engines: &mut Engines, second: u64, states: &str) -> Vec<(u64, EventKind, u32, u32)> {
        let reports = |source: &str| {
            matches!(
                states.as_bytes().get(source.parse::<usize>().unwrap()),
                Some(b'u' | b'd')
            )
        };
        engines.hear(|source| reports(source).then_some(Duration::ZERO));
        let present = states.char_indices().filter(|(_, state)| *state != '-');
        let present = present.map(|(number, state)| {
            let state = State {
                source: number.to_string(),
                is_silent: state == 's',
                is_draining: state == 'd',
            };
            (format!("http://e{number}"), state)
        });
        engines.compare([("m".to_owned(), present.collect())].into(), second * 1_000);
        let brief = |event: Event| (event.at_ms / 1_000, event.kind, event.count, event.engines);
        engines.due(second * 1_000).into_iter().map(brief).collect()
    }

    #[test]
    fn changes_wait_for_their_turn_but_a_loss_does_not() {
        let engines = &mut Engines::new(1_000, 4_000);
        assert_eq!(step(engines, 1, "uu"), [(1, EnginesJoined, 2, 2)]);
        assert_eq!(step(engines, 5, "s-uu"), []);
        let expected = [(9, EnginesLost, 1, 0), (5, EnginesLeft, 1, 1), (5, EnginesJoined, 1, 2)];
        assert_eq!(step(engines, 9, "--u-"), expected);
        assert_eq!(step(engines, 20, ""), []);
        assert_eq!(step(engines, 69, ""), [(20, EnginesLeft, 1, 0)]);
        assert!(step(engines, 129, "").is_empty() && engines.pools.is_empty());
    }

    #[test]
    fn only_an_expired_lease_without_a_drain_is_a_loss() {
        for (what, steps, expected) in [
            (
                "during a drain",
                [(100, "uud"), (200, "usd"), (260, "u-d")],
                (EnginesLost, 2),
            ),
            ("killed", [(100, "uu"), (200, "us"), (260, "u-")], (EnginesLost, 2)),
            (
                "drain undone after the stop",
                [(192, "uu"), (200, "us"), (260, "u-")],
                (EnginesLeft, 1),
            ),
            (
                "agent returned",
                [(100, "uu"), (200, "us"), (230, "u-")],
                (EnginesLeft, 1),
            ),
            (
                "replaced before",
                [(100, "uu"), (200, "usu"), (260, "u-u")],
                (EnginesLost, 0),
            ),
        ] {
            let engines = &mut Engines::new(10_000, 60_000);
            step(engines, 1, "ud");
            let events = steps.map(|(second, states)| step(engines, second, states));
            assert_eq!(events[2], [(steps[2].0, expected.0, 1, expected.1)], "{what}");
        }
    }

    #[test]
    fn drain_after_a_replacement_leaves_no_gap() {
        let engines = &mut Engines::new(1_000, 4_000);
        step(engines, 1, "uuu");
        for (second, states) in [(100, "suu"), (101, "suuu"), (102, "sduu")] {
            step(engines, second, states);
        }
        assert_eq!(step(engines, 104, "-duu"), [(104, EnginesLost, 1, 0)]);

        step(engines, 110, "-duuu");
        step(engines, 111, "-dduu");
        assert_eq!(step(engines, 170, "-dduu"), [(110, EnginesJoined, 1, 3)]);
    }

    #[test]
    fn loss_is_measured_from_the_last_report() {
        for (what, within_the_lease, afterwards, before) in [
            ("replaced", ["kuu", "kuuu", "suuu"], "-uuu", 0),
            ("grown before", ["uuuu", "kuuu", "suuu"], "-uuu", 4),
            ("one replacement for two", ["kuu", "skuu", "ssuu"], "--uu", 3),
            ("next to a pause", ["uku", "kku", "suu"], "-uu", 3),
            ("rolling update", ["kdu", "kduu", "sduu"], "-duu", 3),
        ] {
            let engines = &mut Engines::new(10_000, 4_000);
            step(engines, 1, "uuu");
            for (second, states) in (100..).step_by(5).zip(within_the_lease) {
                step(engines, second, states);
            }
            let events = step(engines, 119, afterwards);
            assert_eq!((events[0].1, events[0].3), (EnginesLost, before), "{what}");
        }
    }

    #[test]
    fn join_counts_no_engine_without_a_lease() {
        let engines = &mut Engines::new(1_000, 4_000);
        step(engines, 1, "uuu");
        step(engines, 100, "usu");
        assert_eq!(step(engines, 101, "usuu"), [(101, EnginesJoined, 1, 3)]);
    }

    #[test]
    fn engine_that_only_a_backup_has_is_no_loss() {
        let engines = &mut Engines::new(1_000, 4_000);
        step(engines, 1, "uu");
        engines.take_as_read_from_disk();
        step(engines, 2, "ku");
        step(engines, 100, "ss");
        let events = step(engines, 104, "--");
        assert_eq!(events, [(104, EnginesLost, 1, 1), (104, EnginesLeft, 1, 0)]);
    }

    #[test]
    fn thousand_flapping_engines_make_a_few_events_a_minute() {
        let engines = &mut Engines::new(0, 0);
        let events = (0..600).map(|second| {
            let state = |number: u64| b"--uuuus"[((number + second) % 7) as usize] as char;
            step(engines, second, &String::from_iter((0..1_000).map(state))).len()
        });
        assert!((10..=60).contains(&events.sum::<usize>()));
    }
}
