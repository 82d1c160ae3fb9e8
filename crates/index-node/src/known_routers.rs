//! The routers that this node has heard of, and the configuration that each serves with.
//!
//! A router that has fallen silent is listed for a while. After that it is *absent* if it keeps keys: it may be cut off, or start
//! again without the index. Only an operator ends that (INV-20).

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::time::{Duration, Instant};

use cairn_proto::v1::{RouterNotes, RouterState, RouterStatus, RoutersReply};
use prost::Message;

/// Name of the file in a node's data directory that lists its routers. One that is cut off doesn't report again after a restart.
pub const FILE: &str = "routers";
/// A router is silent after this time without notes. Routers send them every two seconds.
const SILENT_AFTER: Duration = Duration::from_secs(6);
/// A silent router is listed for this time.
const LISTED_FOR: Duration = Duration::from_secs(600);
/// Maximum number of routers. The one that has been absent longest gives way.
const ROUTERS_MAX: usize = 4_096;

struct Heard {
    at: Instant,
    /// For a router that this run of the node hasn't heard itself: how long it had been silent at that time.
    silence: Option<Duration>,
    url: String,
    state: Option<RouterState>,
}

/// The routers by name and start. One file may give several routers the same name.
#[derive(Default)]
pub(crate) struct KnownRouters(BTreeMap<(String, u64), Heard>);

impl Heard {
    fn version_at_ms(&self) -> u64 {
        self.state.as_ref().map_or(0, RouterState::kept_at_ms)
    }

    fn runs(&self) -> bool {
        !self.state.as_ref().is_some_and(|state| state.is_stopping)
    }

    fn keeps_keys(&self) -> bool {
        self.state
            .as_ref()
            .is_some_and(|state| state.keeps_keys || (state.follows_cluster && !state.is_stopping))
    }

    fn silent_for(&self, now: Instant) -> Duration {
        now.duration_since(self.at) + self.silence.unwrap_or_default()
    }

    fn is_recent(&self, now: Instant) -> bool {
        // A router that reports no state doesn't say when it stops, and can't follow the cluster.
        let time = match &self.state {
            Some(state) if !state.is_stopping => LISTED_FOR,
            Some(_) | None => SILENT_AFTER,
        };
        self.silent_for(now) < time
    }

    fn is_listed(&self, now: Instant) -> bool {
        self.runs() && self.is_recent(now)
    }

    fn status(&self, name: &str, silence: Duration) -> RouterStatus {
        RouterStatus {
            name: name.to_owned(),
            url: self.url.clone(),
            state: self.state.clone(),
            silent_ms: silence.as_millis() as u64,
        }
    }
}

impl KnownRouters {
    /// The routers of the node's previous run. They count as silent until they report again.
    pub(crate) fn load(path: &Path, now: Instant) -> std::io::Result<Self> {
        let age = path.metadata()?.modified()?.elapsed().unwrap_or_default();
        let saved = RoutersReply::decode(&*std::fs::read(path)?)?;
        let mut known = Self::default();
        known.adopt(saved, age, now);
        Ok(known)
    }

    /// Replaces the routers that this node hasn't heard itself by those of a list of this `age`.
    pub(crate) fn adopt(&mut self, list: RoutersReply, age: Duration, now: Instant) {
        self.0.retain(|_, heard| heard.silence.is_none());
        let heard = HashSet::<_>::from_iter(
            self.0
                .iter()
                .map(|((name, _), heard)| (name.clone(), heard.url.clone())),
        );
        let routers = list.routers.into_iter().chain(list.absent);
        for (router, number) in routers.take(ROUTERS_MAX).zip(0..) {
            if !heard.contains(&(router.name.clone(), router.url.clone())) {
                let unheard = Heard {
                    at: now.checked_sub(SILENT_AFTER).unwrap_or(now),
                    silence: Some(age + Duration::from_millis(router.silent_ms)),
                    url: router.url,
                    state: router.state,
                };
                self.0.insert((router.name, number), unheard);
            }
        }
    }

    /// Whether a router has a version of the configuration from after this time.
    pub(crate) fn has_version_after(&self, at_ms: u64, now: Instant) -> bool {
        let mut recent = self.0.values().filter(|heard| heard.is_recent(now));
        recent.any(|heard| heard.version_at_ms() > at_ms)
    }

    /// The content of the file for [`KnownRouters::load`].
    pub(crate) fn encode(&self, now: Instant) -> Vec<u8> {
        let mut list = self.list(now);
        let listed = self.0.values().filter(|heard| heard.is_listed(now));
        for (router, heard) in list.routers.iter_mut().zip(listed) {
            router.silent_ms += heard.silence.unwrap_or_default().as_millis() as u64;
        }
        list.encode_to_vec()
    }

    /// Records the notes of a router that has started at `boot`. Returns whether it is new, stops, or has another version.
    pub(crate) fn hear(&mut self, name: &str, boot: u64, notes: &RouterNotes, now: Instant) -> bool {
        let key = (name.to_owned(), boot);
        let heard = Heard {
            at: now,
            silence: None,
            url: notes.url.clone(),
            state: notes.state.clone(),
        };
        let outline = |heard: &Heard| {
            let state = (heard.runs(), heard.keeps_keys(), heard.version_at_ms());
            (heard.url.clone(), state, heard.silence)
        };
        let is_known = self.0.get(&key).is_some_and(|known| outline(known) == outline(&heard));
        if !is_known {
            // It replaces its previous run. Routers of several hosts may all have a loopback address.
            let host = |heard: &Heard| heard.state.as_ref().map(|state| state.host.clone());
            self.0.retain(|(other, _), known| {
                let has_place = known.url == heard.url && (!heard.url.is_empty() || other == name);
                !(has_place && (known.state.is_none() || host(known) == host(&heard)))
            });
        }

        if self.0.len() >= ROUTERS_MAX && !self.0.contains_key(&key) {
            let unlisted = self.0.iter().filter(|(_, known)| !known.is_listed(now));
            if let Some((oldest, _)) = unlisted.max_by_key(|(_, known)| known.silent_for(now)) {
                self.0.remove(&oldest.clone());
            }
        }
        let has_room = self.0.len() < ROUTERS_MAX || self.0.contains_key(&key);
        if has_room {
            self.0.insert(key, heard);
        }
        has_room && !is_known
    }

    /// Forgets the routers that have been silent for long, and keep no keys.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, heard| heard.is_recent(now) || heard.keeps_keys());
    }

    /// Forgets the silent routers at a `place` that an operator has called gone some time `ago`, unless they have reported since.
    pub(crate) fn forget(&mut self, place: &str, ago: Duration, now: Instant) {
        self.0.retain(|(name, _), heard| {
            cairn_proto::router_place(name, &heard.url, heard.state.as_ref()) != place
                || heard.silent_for(now) < ago.max(SILENT_AFTER)
        });
    }

    /// The routers that have reported lately and haven't said that they stop, and the absent ones.
    pub(crate) fn list(&self, now: Instant) -> RoutersReply {
        let mut list = RoutersReply::default();
        for ((name, _), heard) in &self.0 {
            if heard.is_listed(now) {
                let silence = Some(now.duration_since(heard.at)).filter(|silence| *silence >= SILENT_AFTER);
                list.routers.push(heard.status(name, silence.unwrap_or_default()));
            } else if heard.keeps_keys() {
                list.absent.push(heard.status(name, heard.silent_for(now)));
            }
        }
        list
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn notes(host: &str, is_stopping: bool) -> RouterNotes {
        RouterNotes {
            url: "http://127.0.0.1:8080".into(),
            state: Some(RouterState {
                host: host.into(),
                is_stopping,
                ..RouterState::default()
            }),
            ..RouterNotes::default()
        }
    }

    #[test]
    fn silent_router_is_listed_until_it_stops_or_is_replaced() {
        let (mut known, start) = (KnownRouters::default(), Instant::now());
        for name in ["cut-off", "stopped", "crashed"] {
            known.hear(name, 1, &notes(name, false), start);
        }
        let later = start + LISTED_FOR / 2;
        known.hear("stopped", 1, &notes("stopped", true), later);
        known.hear("restarted", 1, &notes("crashed", false), later);
        let mut listed = |now| {
            known.expire(now);
            Vec::from_iter(
                known
                    .list(now)
                    .routers
                    .into_iter()
                    .map(|router| (router.name, router.silent_ms > 0)),
            )
        };
        assert_eq!(listed(later), [("cut-off".into(), true), ("restarted".into(), false)]);
        assert_eq!(listed(start + LISTED_FOR), [("restarted".into(), true)]);
    }

    #[test]
    fn namesakes_are_listed_apart_also_after_a_restart_of_the_node() {
        let (mut known, start) = (KnownRouters::default(), Instant::now());
        assert!(known.hear("edge", 1, &notes("a", false), start) && known.hear("edge", 2, &notes("b", false), start));
        assert!(!known.hear("edge", 1, &notes("a", false), start));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, known.encode(start + LISTED_FOR / 2)).unwrap();

        let mut known = KnownRouters::load(file.path(), start).unwrap();
        known.hear("edge", 2, &notes("b", false), start);
        let silent = Vec::from_iter(known.list(start).routers.into_iter().map(|router| router.silent_ms > 0));
        assert_eq!(silent, [true, false]);
        known.expire(start + LISTED_FOR / 2);
        assert_eq!(known.list(start).routers.len(), 1);

        // The leader knows that all have stopped meanwhile.
        let mut known = KnownRouters::load(file.path(), start).unwrap();
        known.adopt(RoutersReply::default(), Duration::ZERO, start);
        assert!(known.list(start).routers.is_empty());
    }

    fn with_keys(host: &str, is_stopping: bool) -> RouterNotes {
        let mut notes = notes(host, is_stopping);
        notes.state.as_mut().unwrap().keeps_keys = true;
        notes
    }

    #[test]
    fn router_with_keys_is_absent_until_an_operator_forgets_it() {
        let (mut known, start) = (KnownRouters::default(), Instant::now());
        known.hear("crashed", 1, &with_keys("a", false), start);
        known.hear("stopped alone", 1, &with_keys("b", true), start);
        known.hear("left", 1, &notes("c", true), start);
        let names = |routers: Vec<RouterStatus>| Vec::from_iter(routers.into_iter().map(|router| router.name));
        assert_eq!(names(known.list(start).absent), ["stopped alone"]);

        let later = start + 100 * LISTED_FOR;
        known.expire(later);
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, known.encode(later)).unwrap();
        let mut known = KnownRouters::load(file.path(), later).unwrap();
        known.forget("http://other", Duration::ZERO, later);
        known.forget("http://127.0.0.1:8080 on a", 101 * LISTED_FOR, later);
        known.expire(later);
        assert!(known.list(later).routers.is_empty());
        assert_eq!(names(known.list(later).absent), ["crashed", "stopped alone"]);

        known.hear("runs", 1, &with_keys("d", false), later);
        known.forget("http://127.0.0.1:8080 on a", Duration::ZERO, later);
        known.forget("http://127.0.0.1:8080 on d", Duration::ZERO, later);
        assert_eq!(names(known.list(later).absent), ["stopped alone"]);
        assert_eq!(names(known.list(later).routers), ["runs"]);
    }

    #[test]
    fn longest_absent_router_gives_way_to_a_new_one() {
        let (mut known, start) = (KnownRouters::default(), Instant::now());
        let absent = (0..ROUTERS_MAX as u64).map(|silent_ms| RouterStatus {
            name: silent_ms.to_string(),
            state: with_keys("a", true).state,
            silent_ms,
            ..RouterStatus::default()
        });
        let list = RoutersReply {
            routers: Vec::new(),
            absent: absent.collect(),
        };
        known.adopt(list, Duration::ZERO, start);
        assert!(known.hear("new", 1, &with_keys("b", false), start));
        let oldest = (ROUTERS_MAX - 1).to_string();
        assert!(known.list(start).absent.iter().all(|router| router.name != oldest));
    }
}
