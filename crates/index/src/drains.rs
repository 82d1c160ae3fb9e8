//! The drains that operators have started. They belong to an engine's address, so they outlast its workers.

use std::collections::{BTreeMap, BTreeSet};

use crate::register::{RANKS_MAX, SOURCES_MAX};
use crate::{Change, Registry, Worker, WorkerId};

/// Maximum number of drains of Pods without a worker. Nobody reports the end of such a Pod, so the oldest drains are dropped.
const ABSENT_PODS_MAX: usize = 256;

/// The drains by the base URL of their engine.
pub type Drains = BTreeMap<String, Drain>;

/// The drain of one engine.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Drain {
    /// When it began, in ms since the Unix epoch; 0: unknown.
    pub at_ms: u64,
    /// Who started it; empty: unknown.
    pub author: String,
    /// The engine's host.
    pub host: String,
    /// The engine's Pod, with which the drain ends.
    pub pod: Option<u64>,
    /// Whether all ranks drain except `ranks`. Otherwise only those drain.
    pub is_whole: bool,
    /// See `is_whole`.
    pub ranks: BTreeSet<u32>,
}

impl Drain {
    /// Whether a data-parallel rank drains.
    #[must_use]
    pub fn covers(&self, rank: u32) -> bool {
        self.is_whole != self.ranks.contains(&rank)
    }

    fn of(worker: &Worker, change: &Change) -> Self {
        Self {
            at_ms: change.at_ms,
            author: change.author.clone(),
            host: worker.spec.host.clone(),
            pod: worker.spec.description.pod,
            ..Self::default()
        }
    }

    fn set(&mut self, rank: Option<u32>, drains: bool) {
        match rank {
            None => {
                self.is_whole = drains;
                self.ranks.clear();
            }
            Some(rank) if drains == self.is_whole => _ = self.ranks.remove(&rank),
            Some(rank) => _ = self.ranks.insert(rank),
        }
    }
}

impl Registry {
    /// The drains whose engine has no worker, and will drain when it returns.
    pub fn absent_drains(&self) -> impl Iterator<Item = (&String, &Drain)> {
        let present = BTreeSet::from_iter(self.engines().map(|(_, worker)| &worker.spec.engine_url));
        self.drains.iter().filter(move |(url, _)| !present.contains(url))
    }

    /// Whether an operator has drained a worker.
    pub(crate) fn has_drain(&self, worker: &Worker) -> bool {
        let drain = self.drains.get(&worker.spec.engine_url);
        !worker.is_store() && drain.is_some_and(|drain| drain.covers(worker.spec.rank))
    }

    /// Starts or ends the drains of engines. Returns `false`, and changes nothing, if one has neither a worker nor a drain.
    pub(crate) fn set_drains(&mut self, engines: &[String], rank: Option<u32>, undo: bool, change: &Change) -> bool {
        let mut workers =
            BTreeMap::<String, Vec<WorkerId>>::from_iter(engines.iter().map(|url| (url.clone(), Vec::new())));
        for (id, worker) in self.engines() {
            if let Some(ids) = workers.get_mut(&worker.spec.engine_url) {
                ids.push(id);
            }
        }
        let is_known = |(url, ids): (&String, &Vec<WorkerId>)| !ids.is_empty() || self.drains.contains_key(url);
        let is_full = !undo && self.drains.len() + workers.len() > SOURCES_MAX;
        if !workers.iter().all(is_known) || is_full || rank >= Some(RANKS_MAX) {
            return false;
        }

        for (url, ids) in workers {
            let new = || Drain::of(&self.workers[&ids[0]], change);
            let mut drain = self.drains.remove(&url).unwrap_or_else(new);
            drain.set(rank, !undo);
            let mut is_needed = ids.is_empty() && (drain.is_whole || !drain.ranks.is_empty());
            for id in &ids {
                let worker = self.workers.get_mut(id).expect("it was just found");
                worker.draining = drain.covers(worker.spec.rank) || worker.spec.description.is_leaving;
                // Some of the engine's ranks may be absent.
                is_needed = is_needed || (0..worker.spec.ranks).any(|rank| drain.covers(rank));
            }
            if is_needed {
                self.drains.insert(url, drain);
            }
        }
        self.drop_old_drains_of_pods();
        true
    }

    /// Gives a worker that has just registered the drain of its address, unless that was another Pod's.
    pub(crate) fn restore_drain(&mut self, id: WorkerId) {
        let Some(worker) = self.workers.get(&id).filter(|worker| !worker.is_store()) else {
            return;
        };
        let url = worker.spec.engine_url.clone();
        let pod = worker.spec.description.pod;
        let Some(drain) = self.drains.get_mut(&url) else { return };
        let has_ended = drain.pod.is_some() && pod.is_some() && drain.pod != pod;
        drain.pod = drain.pod.or(pod);
        let drain = drain.clone();
        if has_ended {
            self.drains.remove(&url);
        }

        let ranks = self.workers.values_mut().filter(|worker| worker.spec.engine_url == url);
        for worker in ranks.filter(|worker| drain.covers(worker.spec.rank)) {
            worker.draining = !has_ended || worker.spec.description.is_leaving;
        }
    }

    /// Keeps the drains that operators started at a lower feature level.
    pub(crate) fn adopt_drains(&mut self) {
        let is_drained =
            |worker: &&Worker| worker.draining && !worker.spec.description.is_leaving && !worker.is_store();
        for worker in self.workers.values().filter(is_drained) {
            let drain = self.drains.entry(worker.spec.engine_url.clone());
            let drain = drain.or_insert_with(|| Drain::of(worker, &Change::default()));
            drain.set(Some(worker.spec.rank), true);
        }
    }

    fn drop_old_drains_of_pods(&mut self) {
        let of_pods = self.absent_drains().filter(|(_, drain)| drain.pod.is_some());
        let mut of_pods = Vec::from_iter(of_pods.map(|(url, drain)| (drain.at_ms, url.clone())));
        of_pods.sort();
        for (_, url) in &of_pods[..of_pods.len().saturating_sub(ABSENT_PODS_MAX)] {
            self.drains.remove(url);
        }
    }
}
