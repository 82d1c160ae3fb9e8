//! The routers that this node has heard of lately, and the configuration that each serves with.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::time::{Duration, Instant};

use cairn_proto::v1::{RouterNotes, RouterState, RouterStatus, RoutersReply};
use prost::Message;

/// Name of the file in a node's data directory that lists its routers. One that is cut off doesn't report again after a restart.
pub const FILE: &str = "routers";
/// A router is silent after this time without notes. Routers send them every two seconds.
const SILENT_AFTER: Duration = Duration::from_secs(6);
/// A silent router is listed for this time. It may be cut off, and still admit a revoked key.
const LISTED_FOR: Duration = Duration::from_secs(600);
/// Maximum number of routers.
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
        self.state.as_ref().map_or(0, |state| state.version_at_ms)
    }

    fn runs(&self) -> bool {
        !self.state.as_ref().is_some_and(|state| state.is_stopping)
    }
}

impl KnownRouters {
    /// The routers of the node's previous run. They count as silent until they report again.
    pub(crate) fn load(path: &Path, now: Instant) -> std::io::Result<Self> {
        let age = path.metadata()?.modified()?.elapsed().unwrap_or_default();
        let saved = RoutersReply::decode(&*std::fs::read(path)?)?;
        let mut known = Self::default();
        known.adopt(saved.routers, age, now);
        Ok(known)
    }

    /// Replaces the routers that this node hasn't heard itself by those of a list of this `age`.
    pub(crate) fn adopt(&mut self, routers: Vec<RouterStatus>, age: Duration, now: Instant) {
        self.0.retain(|_, heard| heard.silence.is_none());
        let heard = HashSet::<_>::from_iter(
            self.0
                .iter()
                .map(|((name, _), heard)| (name.clone(), heard.url.clone())),
        );
        for (router, number) in routers.into_iter().take(ROUTERS_MAX).zip(0..) {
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
    pub(crate) fn has_version_after(&self, at_ms: u64) -> bool {
        self.0.values().any(|heard| heard.version_at_ms() > at_ms)
    }

    /// The content of the file for [`KnownRouters::load`].
    pub(crate) fn encode(&self, now: Instant) -> Vec<u8> {
        let mut routers = self.list(now);
        for (router, heard) in routers.iter_mut().zip(self.0.values().filter(|heard| heard.runs())) {
            router.silent_ms += heard.silence.unwrap_or_default().as_millis() as u64;
        }
        RoutersReply { routers }.encode_to_vec()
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
        let outline = |heard: &Heard| (heard.url.clone(), heard.runs(), heard.version_at_ms(), heard.silence);
        let is_known = self.0.get(&key).is_some_and(|known| outline(known) == outline(&heard));
        if !is_known {
            // It replaces its previous run. Routers of several hosts may all have a loopback address.
            let host = |heard: &Heard| heard.state.as_ref().map(|state| state.host.clone());
            self.0.retain(|(other, _), known| {
                let has_place = known.url == heard.url && (!heard.url.is_empty() || other == name);
                !(has_place && (known.state.is_none() || host(known) == host(&heard)))
            });
        }

        let has_room = self.0.len() < ROUTERS_MAX || self.0.contains_key(&key);
        if has_room {
            self.0.insert(key, heard);
        }
        has_room && !is_known
    }

    /// Forgets the routers that have been silent for long.
    pub(crate) fn expire(&mut self, now: Instant) {
        // A router that reports no state doesn't say when it stops, and can't follow the cluster.
        let time = |heard: &Heard| match &heard.state {
            Some(state) if !state.is_stopping => LISTED_FOR,
            Some(_) | None => SILENT_AFTER,
        };
        self.0
            .retain(|_, heard| now + heard.silence.unwrap_or_default() < heard.at + time(heard));
    }

    /// The routers that haven't said that they stop.
    pub(crate) fn list(&self, now: Instant) -> Vec<RouterStatus> {
        let describe = |((name, _), heard): (&(String, u64), &Heard)| {
            let silence = Some(now.duration_since(heard.at)).filter(|silence| *silence >= SILENT_AFTER);
            RouterStatus {
                name: name.clone(),
                url: heard.url.clone(),
                state: heard.state.clone(),
                silent_ms: silence.map_or(0, |silence| silence.as_millis() as u64),
            }
        };
        self.0.iter().filter(|(_, heard)| heard.runs()).map(describe).collect()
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
        let silent = Vec::from_iter(known.list(start).into_iter().map(|router| router.silent_ms > 0));
        assert_eq!(silent, [true, false]);
        known.expire(start + LISTED_FOR / 2);
        assert_eq!(known.list(start).len(), 1);

        // The leader knows that all have stopped meanwhile.
        let mut known = KnownRouters::load(file.path(), start).unwrap();
        known.adopt(Vec::new(), Duration::ZERO, start);
        assert!(known.list(start).is_empty());
    }
}
