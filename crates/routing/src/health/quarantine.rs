//! Finds requests that crash engines, and rejects such requests before further engines crash.
//!
//! An unsuccessful attempt is an incident. If the engine turns out to be dead, the request is charged with that death.
//! Every request on a dead engine is charged, so a single death proves nothing. Requests are identified by fingerprint,
//! so that a client's repetition counts too, at any router.

use std::collections::BTreeMap;

use cairn_index::WorkerId;

use crate::{Fingerprint, Micros};

/// Weight of an engine death during the request's attempt.
const PRESENT: u32 = 3;
/// Weight of a death after an attempt that failed at once. Behind a proxy, the engine may have been dead before.
const DOUBTFUL: u32 = 2;
/// A request is rejected from this weight on: two deaths, or three doubtful deaths.
const REFUSED_FROM: u32 = 6;
/// An attempt that fails within this time counts as failing at once.
const AT_ONCE: Micros = Micros::from_ms(100);
/// An engine death within this time after an incident is attributed to the incident. The time covers two failed health
/// checks.
const DEATH_WITHIN: Micros = Micros::from_ms(5_000);
/// Time for which routers may still send requests to an engine after finding a rank dead.
const KNOWN_AFTER: Micros = Micros::from_ms(1_000);
/// Time for which an incident is kept if a success of the request elsewhere would be evidence, or after a stall.
const KEPT_FOR: Micros = Micros::from_ms(60_000);
/// Time for which a death is part of this router's frames. Single frames may be lost.
const SHARED_FOR: Micros = Micros::from_ms(1_000);
/// Maximum number of incidents, and of requests with deaths: [`DEATH_WITHIN`] at 3,000 failures a second.
const ENTRIES_MAX: usize = 16_384;
/// Maximum number of deaths in a frame: all requests of a large engine.
pub const MAX_FRAME_DEATHS: usize = 1_024;

/// An engine has died with a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Death {
    /// The request.
    pub request: Fingerprint,
    /// The engine, as in [`crate::WorkerFacts::engine`].
    pub engine: u64,
    /// Whether the attempt failed at once, so that the engine may have been dead before.
    pub is_doubtful: bool,
}

/// An attempt that didn't succeed, or that waits on a stalled worker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Incident {
    pub(crate) engine: u64,
    pub(crate) sent: Micros,
    /// When the attempt failed, or when the worker was last seen stalled.
    pub(crate) at: Micros,
    /// Not set if the engine was known to be dead before, or fails its health checks anyway.
    pub(crate) may_have_killed: bool,
    pub(crate) kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    /// The request failed. A success on another worker is evidence against this worker.
    Witness,
    /// The request failed or was rejected, and a success elsewhere says nothing.
    Ended,
    /// Either the client disconnected, or the engine died.
    Interrupted,
    /// The worker stalled with the request.
    Stall,
}

/// The incidents and deaths of all requests.
#[derive(Debug, Default)]
pub(crate) struct Quarantine {
    incidents: BTreeMap<(Fingerprint, WorkerId), Incident>,
    /// The deaths charged to each request, with times. A list stops growing once the request is rejected.
    deaths: BTreeMap<Fingerprint, Vec<(Death, Micros)>>,
    /// The deaths that this router has found lately.
    shared: Vec<(Death, Micros)>,
}

impl Death {
    fn weight(&self) -> u32 {
        if self.is_doubtful { DOUBTFUL } else { PRESENT }
    }
}

impl Incident {
    fn death(&self, request: Fingerprint) -> Death {
        Death {
            request,
            engine: self.engine,
            is_doubtful: self.at.since(self.sent) < AT_ONCE,
        }
    }

    /// Whether the attempt ran on an engine that the request has been charged with since. The ranks of a group die one after
    /// the other.
    fn is_among(&self, deaths: &[(Death, Micros)]) -> bool {
        let is_same = |(death, at): &(Death, Micros)| death.engine == self.engine && self.sent <= at.plus(KNOWN_AFTER);
        deaths.iter().any(is_same)
    }

    /// Whether the request is charged if the engine is found dead now.
    fn is_fresh(&self, now: Micros) -> bool {
        self.may_have_killed && now.since(self.at) <= DEATH_WITHIN
    }
}

impl Quarantine {
    pub(crate) fn add(&mut self, request: Fingerprint, worker: WorkerId, incident: Incident) {
        if request != Fingerprint::default() && self.incidents.len() < ENTRIES_MAX {
            self.incidents.insert((request, worker), incident);
        }
    }

    /// The incidents of a request.
    pub(crate) fn of(&self, request: Fingerprint) -> impl Iterator<Item = (WorkerId, &Incident)> {
        let all = (request, WorkerId(0))..=(request, WorkerId(u32::MAX));
        self.incidents.range(all).map(|((_, worker), found)| (*worker, found))
    }

    /// The workers with incidents that a death would be charged to, each at least once.
    pub(crate) fn watched(&self, now: Micros) -> impl Iterator<Item = WorkerId> {
        let fresh = self.incidents.iter().filter(move |(_, found)| found.is_fresh(now));
        fresh.map(|((_, worker), _)| *worker)
    }

    /// Refreshes the stall incidents of a worker that is still stalled.
    pub(crate) fn on_stalled(&mut self, now: Micros, worker: WorkerId) {
        for ((_, at), incident) in &mut self.incidents {
            if *at == worker && incident.kind == Kind::Stall && incident.is_fresh(now) {
                incident.at = now;
            }
        }
    }

    /// A worker was alive at this time, so the earlier interruptions came from clients.
    pub(crate) fn on_alive(&mut self, checked: Micros, worker: WorkerId) {
        let is_open = |found: &Incident| found.kind != Kind::Interrupted || found.at > checked;
        self.incidents.retain(|(_, at), found| *at != worker || is_open(found));
    }

    /// Charges a worker's death to the requests with recent incidents there.
    pub(crate) fn on_death(&mut self, now: Micros, worker: WorkerId) {
        let mut found = Vec::new();
        self.incidents.retain(|(request, at), incident| {
            let is_known = || self.deaths.get(request).is_some_and(|known| incident.is_among(known));
            if *at == worker && incident.is_fresh(now) && !is_known() {
                found.push(incident.death(*request));
            }
            *at != worker
        });
        for death in found {
            if self.charge(now, death) && self.shared.len() < MAX_FRAME_DEATHS {
                self.shared.push((death, now));
            }
        }
    }

    /// Charges a request with a death that any router has found. Returns whether the charge is new.
    pub(crate) fn charge(&mut self, now: Micros, death: Death) -> bool {
        if self.deaths.len() >= ENTRIES_MAX && !self.deaths.contains_key(&death.request) {
            self.deaths.pop_first();
        }
        let known = self.deaths.entry(death.request).or_default();
        // Several ranks, attempts and frames report one death.
        let is_same = |(other, at): &(Death, Micros)| other.engine == death.engine && now.since(*at) <= DEATH_WITHIN;
        let is_new = !known.iter().any(is_same) && weight(known) < REFUSED_FROM;
        known.extend(is_new.then_some((death, now)));
        is_new
    }

    /// Clears a request that a worker has served, and that is therefore harmless. Returns the removed incidents.
    pub(crate) fn acquit(&mut self, request: Fingerprint) -> Vec<(WorkerId, Incident)> {
        self.deaths.remove(&request);
        self.shared.retain(|(death, _)| death.request != request);
        let found: Vec<_> = self.of(request).map(|(worker, found)| (worker, *found)).collect();
        for (worker, _) in &found {
            self.incidents.remove(&(request, *worker));
        }
        found
    }

    /// When a rejected request was last charged; `None` for any other request.
    pub(crate) fn refused_since(&self, request: Fingerprint) -> Option<Micros> {
        let deaths = self.deaths.get(&request).filter(|all| weight(all) >= REFUSED_FROM)?;
        deaths.last().map(|(_, at)| *at)
    }

    /// Whether the request would be rejected if the workers that `may_be_dead` turned out to be dead.
    pub(crate) fn is_at_risk(&self, now: Micros, request: Fingerprint, may_be_dead: impl Fn(WorkerId) -> bool) -> bool {
        let mut possible = self.deaths.get(&request).cloned().unwrap_or_default();
        for (worker, found) in self.of(request) {
            if found.is_fresh(now) && may_be_dead(worker) && !found.is_among(&possible) {
                possible.push((found.death(request), now));
            }
        }
        weight(&possible) >= REFUSED_FROM
    }

    /// Whether an engine other than `engine` has lately stalled or died with the request.
    pub(crate) fn has_harmed_another(&self, request: Fingerprint, engine: u64) -> bool {
        let mut deaths = self.deaths.get(&request).into_iter().flatten();
        deaths.any(|(death, _)| death.engine != engine)
            || self
                .of(request)
                .any(|(_, found)| found.kind == Kind::Stall && found.engine != engine)
    }

    /// Whether a request has any incident or death.
    pub(crate) fn knows(&self, request: Fingerprint) -> bool {
        self.deaths.contains_key(&request) || self.of(request).next().is_some()
    }

    /// The deaths for this router's next frame.
    pub(crate) fn take_shared(&mut self, now: Micros) -> Vec<Death> {
        self.shared.retain(|(_, at)| now.since(*at) < SHARED_FOR);
        self.shared.iter().map(|(death, _)| *death).collect()
    }

    /// Drops old incidents, and the deaths of requests that weren't charged for the time `kept`.
    pub(crate) fn expire(&mut self, now: Micros, kept: Micros) {
        let has_room = self.incidents.len() < ENTRIES_MAX / 2;
        self.incidents.retain(|_, found| {
            found.is_fresh(now)
                || (has_room && matches!(found.kind, Kind::Witness | Kind::Stall) && now.since(found.at) < KEPT_FOR)
        });
        self.deaths
            .retain(|_, all| all.last().is_some_and(|(_, at)| now.since(*at) < kept));
    }
}

fn weight(deaths: &[(Death, Micros)]) -> u32 {
    deaths.iter().map(|(death, _)| death.weight()).sum()
}
