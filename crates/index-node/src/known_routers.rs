//! The routers that this node has heard of lately, and the configuration that each serves with.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use cairn_proto::v1::{RouterNotes, RouterState, RouterStatus};

/// A router is silent after this time without notes. Routers send them every two seconds.
const SILENT_AFTER: Duration = Duration::from_secs(6);
/// A silent router is listed for this time. It may be cut off, and still admit a revoked key.
const LISTED_FOR: Duration = Duration::from_secs(600);
/// Maximum number of routers.
const ROUTERS_MAX: usize = 4_096;

struct Heard {
    at: Instant,
    url: String,
    state: Option<RouterState>,
}

/// The routers by name.
#[derive(Default)]
pub(crate) struct KnownRouters(BTreeMap<String, Heard>);

impl KnownRouters {
    /// Records a router's notes.
    pub(crate) fn hear(&mut self, name: &str, notes: &RouterNotes, now: Instant) {
        let host = |state: &Option<RouterState>| state.as_ref().map(|state| state.host.clone()).unwrap_or_default();
        let is_placed = |heard: &Heard| heard.url == notes.url;
        if !notes.url.is_empty() && !self.0.get(name).is_some_and(is_placed) {
            // A router has a new name after each start. Routers of several hosts may all have a loopback address.
            let is_same_host = |heard: &Heard| heard.state.is_none() || host(&heard.state) == host(&notes.state);
            self.0.retain(|_, heard| !(is_placed(heard) && is_same_host(heard)));
        }
        if self.0.len() < ROUTERS_MAX || self.0.contains_key(name) {
            let heard = Heard {
                at: now,
                url: notes.url.clone(),
                state: notes.state.clone(),
            };
            self.0.insert(name.to_owned(), heard);
        }
    }

    /// Forgets the routers that have been silent for long.
    pub(crate) fn expire(&mut self, now: Instant) {
        // A router that reports no state doesn't say when it stops, and can't follow the cluster.
        let time = |heard: &Heard| match &heard.state {
            Some(state) if !state.is_stopping => LISTED_FOR,
            Some(_) | None => SILENT_AFTER,
        };
        self.0.retain(|_, heard| now < heard.at + time(heard));
    }

    /// The routers that haven't said that they stop.
    pub(crate) fn list(&self, now: Instant) -> Vec<RouterStatus> {
        let describe = |(name, heard): (&String, &Heard)| {
            let silence = Some(now.duration_since(heard.at)).filter(|silence| *silence > SILENT_AFTER);
            RouterStatus {
                name: name.clone(),
                url: heard.url.clone(),
                state: heard.state.clone(),
                silent_ms: silence.map_or(0, |silence| silence.as_millis() as u64),
            }
        };
        let runs = |(_, heard): &(&String, &Heard)| !heard.state.as_ref().is_some_and(|state| state.is_stopping);
        self.0.iter().filter(runs).map(describe).collect()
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
            known.hear(name, &notes(name, false), start);
        }
        let later = start + LISTED_FOR / 2;
        known.hear("stopped", &notes("stopped", true), later);
        known.hear("restarted", &notes("crashed", false), later);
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
}
