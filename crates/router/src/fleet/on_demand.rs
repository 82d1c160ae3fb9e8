//! Has vLLM load an adapter that no engine lists yet. With a LoRA resolver, vLLM does so at the adapter's first
//! request.
//!
//! No route says whether an engine has a resolver, or which names the resolver finds. So the router sends a few engines
//! a one-token probe with the name. The other engines get a probe once the adapter is in use. A rejection is
//! remembered only if the probed engines are many or have many adapters, and for a few seconds.

use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use http::{HeaderValue, StatusCode, header};
use memchr::memmem;
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use tokio::sync::{Semaphore, watch};
use tokio::time::{sleep, timeout};

use crate::api::Endpoint;
use crate::fleet::Fleet;
use crate::fleet::cluster::{Cluster, read};
use crate::fleet::name_searches::pause_for;
use crate::fleet::own_requests::{NoResponse, send};
use crate::fleet::pool::{Pool, Worker};
use crate::fleet::probe::Probe;
use crate::fleet::target::Target;
use crate::upstream::Upstream;

/// Number of engines per pool and role that the router queries for an unknown name. During a rollout, not all have a
/// resolver.
const ENGINES_ASKED: usize = 4;
/// Open requests to all engines together, for unknown names and for adapters in use. Neither kind holds up the other.
const SEARCHING_MAX: usize = 64;
const OFFERING_MAX: usize = 32;
/// Names that are searched at once, and names that are remembered as loaded on demand.
const NAMES_MAX: usize = 16_384;
/// vLLM's messages shorten longer names.
const NAME_BYTES_MAX: usize = 256;
/// Part of vLLM's message if a resolver finds files that are no valid adapter.
const LOAD_FAILED: &[u8] = b"could not be loaded";
/// Time for a resolver to download and load an adapter.
const LOAD_TIMEOUT: Duration = Duration::from_secs(120);
/// Longest wait of a client's request. The engines go on loading afterwards.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Wait for further engines after the first has loaded the adapter, because a split request needs two.
const OTHERS_AWAITED_FOR: Duration = Duration::from_secs(2);
/// Time between two looks at an engine's list. The adapter appears there before the request has passed the engine's queue.
const LIST_INTERVAL: Duration = Duration::from_millis(500);
/// Time between two offers of an adapter to the engines that lack it. No request waits longer for a permit, so none pile up.
const OFFER_INTERVAL: Duration = Duration::from_secs(10);

/// A client's request for an adapter.
#[derive(Clone)]
pub(crate) struct Demand {
    pub name: String,
    pub endpoint: Endpoint,
    pub key: Key,
    /// The only models whose engines are probed; `None` for all.
    pub bases: Option<Vec<String>>,
}

/// The name, the key and the base models of a search.
type SearchId = (String, Key, Option<Vec<String>>);

/// The API key for the probes. The key comes from the client's request, so that a client without a valid key loads
/// nothing.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) enum Key {
    /// The router's own, for a tenant.
    OfRouter,
    /// The client's `authorization` header.
    OfClient(Option<HeaderValue>),
}

/// The result of a search for an adapter. With several engines, the last variant in this order wins.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Found {
    /// No engine knows the name.
    Nowhere,
    /// An engine has found the adapter, and failed to load it.
    Broken,
    /// An engine may still load the adapter.
    Pending,
    /// The fleet has the adapter.
    Loaded,
}

/// The adapters that engines load on demand.
pub(crate) struct OnDemand {
    cluster: Arc<Cluster>,
    upstream: Upstream,
    searching: Semaphore,
    offering: Semaphore,
    /// The running searches and the remembered rejections, which requests for one name share.
    searches: Mutex<HashMap<SearchId, watch::Receiver<Found>>>,
    /// The adapters that engines have loaded on demand, and when each is next offered to the others.
    loaded: Mutex<HashMap<String, Instant>>,
}

impl OnDemand {
    pub(crate) fn new(cluster: Arc<Cluster>, upstream: Upstream) -> Self {
        Self {
            cluster,
            upstream,
            searching: Semaphore::new(SEARCHING_MAX),
            offering: Semaphore::new(OFFERING_MAX),
            searches: Mutex::default(),
            loaded: Mutex::default(),
        }
    }

    /// Probes engines for a name that no engine lists.
    pub(crate) async fn find(self: &Arc<Self>, demand: Demand) -> Found {
        if !may_be_adapter(&demand.name) {
            return Found::Nowhere;
        }
        let Some(mut result) = self.search_for(demand) else {
            return Found::Pending;
        };
        let _ = timeout(WAIT_MAX, result.changed()).await;
        *result.borrow()
    }

    /// Notes a request for a listed adapter. An adapter that was loaded on demand is requested from the other engines
    /// too.
    pub(crate) fn offer(self: &Arc<Self>, name: &str, demand: impl FnOnce() -> Demand) {
        let now = Instant::now();
        match self.loaded.lock().get_mut(name) {
            Some(next) if *next <= now => *next = now + OFFER_INTERVAL,
            Some(_) | None => return,
        }
        let (this, demand) = (self.clone(), demand());
        tokio::spawn(async move {
            let fleet = this.cluster.fleet();
            let lacking = lacking(&fleet, &demand.name);
            let asking = lacking.iter().map(|worker| this.ask(worker, &demand, &this.offering));
            futures::future::join_all(asking).await;
        });
    }

    /// Joins or starts a search. The search continues if the clients leave, so that no engine is interrupted. `None` if
    /// too many run.
    fn search_for(self: &Arc<Self>, demand: Demand) -> Option<watch::Receiver<Found>> {
        let (id, mut searches) = (
            (demand.name.clone(), demand.key.clone(), demand.bases.clone()),
            self.searches.lock(),
        );
        if let Some(running) = searches.get(&id) {
            return Some(running.clone());
        }
        if searches.len() >= NAMES_MAX {
            return None;
        }
        let (result, receiver) = watch::channel(Found::Pending);
        searches.insert(id.clone(), receiver.clone());
        let this = self.clone();
        tokio::spawn(async move {
            let fleet = this.cluster.fleet();
            let is_base = |pool: &&Arc<Pool>| {
                let bases = demand.bases.as_deref();
                bases.is_none_or(|bases| fleet.permits(bases, &Target::base(pool).into()))
            };
            let workers = Vec::from_iter(fleet.pools.iter().filter(is_base).flat_map(|pool| sample(pool)));
            // Only the probes that can be open at once take memory.
            let ask = |at: usize| this.ask(workers[at], &demand, &this.searching);
            let mut asking = futures::stream::iter(0..workers.len())
                .map(ask)
                .buffer_unordered(SEARCHING_MAX);
            let mut found = Found::Nowhere;
            while found != Found::Loaded
                && let Some(next) = asking.next().await
            {
                found = found.max(next);
            }
            if found == Found::Loaded {
                let _ = timeout(OTHERS_AWAITED_FOR, asking.by_ref().count()).await;
                found = this.adopt(&demand.name).await;
            } else if workers.is_empty() && demand.bases.is_none() && !this.loaded.lock().is_empty() {
                // The engines that have resolvers are paused or away.
                found = Found::Pending;
            }
            // The list of each engine that accepts any name was read too.
            let adapters = workers.iter().map(|worker| worker.adapters.len()).sum();
            if let (Found::Nowhere, Some(pause)) = (found, pause_for(workers.len(), adapters)) {
                result.send_replace(found);
                sleep(pause).await;
            }
            this.searches.lock().remove(&id);
            result.send_replace(found);
            asking.count().await;
        });
        Some(receiver)
    }

    /// Remembers an adapter that an engine has loaded, and waits until the fleet lists the adapter.
    async fn adopt(&self, name: &str) -> Found {
        let began = Instant::now();
        self.cluster.rebuilt().await;
        // A router without the engine's key learns of the adapter from the agent.
        while self.cluster.fleet().model(name).is_none() {
            if began.elapsed() > WAIT_MAX {
                return Found::Nowhere;
            }
            sleep(LIST_INTERVAL).await;
        }
        self.cluster.name_searches.note_loaded(name);
        let (fleet, mut loaded) = (self.cluster.fleet(), self.loaded.lock());
        if loaded.len() >= NAMES_MAX {
            loaded.retain(|name, _| fleet.model(name).is_some());
        }
        if loaded.len() < NAMES_MAX {
            loaded.insert(name.to_owned(), Instant::now());
        }
        Found::Loaded
    }

    /// Sends a worker's engine a probe with the adapter's name, until the engine responds or lists the adapter.
    async fn ask(&self, worker: &Worker, demand: &Demand, permits: &Semaphore) -> Found {
        let Ok(permit) = timeout(OFFER_INTERVAL, permits.acquire()).await else {
            return Found::Pending;
        };
        let engine = &worker.engine;
        let trial = Probe {
            rank: None,
            ..Probe::like(worker, demand.endpoint, false)
        };
        let (mut request, _) = trial.request(engine, Some(&demand.name));
        if let Key::OfClient(key) = &demand.key {
            request.set.remove(header::AUTHORIZATION);
            request.set.extend(key.clone().map(|key| (header::AUTHORIZATION, key)));
        }
        let is_listed = async || {
            read(std::slice::from_ref(engine)).await;
            engine.served().is_some_and(|served| served.has(&demand.name))
        };
        let mut sending = pin!(send(&self.upstream, request, LOAD_TIMEOUT));
        let response = loop {
            match timeout(LIST_INTERVAL, &mut sending).await {
                Ok(response) => break response,
                Err(_) if !engine.serves() => return Found::Nowhere,
                Err(_) if is_listed().await => return Found::Loaded,
                Err(_) => {}
            }
        };
        drop(permit);
        match response {
            Ok((StatusCode::NOT_FOUND | StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _))
            | Err(NoResponse::Refusal(_)) => Found::Nowhere,
            Err(NoResponse::Silence(_)) => Found::Pending,
            Ok((StatusCode::OK, _)) if engine.refuses_key() => Found::Loaded,
            Ok((StatusCode::BAD_REQUEST, body)) if memmem::find(&body, LOAD_FAILED).is_some() => Found::Broken,
            // Twice, because a reading doesn't wait long for a busy engine.
            Ok(_) if is_listed().await || is_listed().await => Found::Loaded,
            Ok(_) => Found::Nowhere,
        }
    }
}

/// vLLM's resolvers append the name to a directory, so this check prevents path traversal.
fn may_be_adapter(name: &str) -> bool {
    let is_plain = |part: &str| !matches!(part, "" | "..") && !part.contains(char::is_control);
    name.len() <= NAME_BYTES_MAX && name.split('/').all(is_plain)
}

/// One worker of each engine of a pool that could load an adapter now.
fn loaders(pool: &Pool) -> impl Iterator<Item = &Worker> {
    let mut seen = HashSet::new();
    pool.workers.iter().filter(move |worker| {
        let engine = &worker.engine;
        let is_ready = engine.serves() && !engine.is_asleep() && !worker.draining;
        worker.dialect().names.loads_on_demand && is_ready && seen.insert(engine.tag)
    })
}

/// A sample of loaders for each role. Workers that have adapters come first.
fn sample(pool: &Pool) -> Vec<&Worker> {
    let mut all: Vec<&Worker> = loaders(pool).collect();
    all.shuffle(&mut rand::rng());
    all.sort_by_key(|worker| (worker.spec.role as u8, worker.adapters.is_empty()));
    let roles = all.chunk_by(|a, b| a.spec.role == b.spec.role);
    let some = roles.flat_map(|workers| workers.iter().take(ENGINES_ASKED));
    some.copied().collect()
}

/// The loaders that serve an adapter's base model but lack the adapter.
fn lacking<'a>(fleet: &'a Fleet, name: &str) -> Vec<&'a Worker> {
    let Some(target) = fleet.model(name) else {
        return Vec::new();
    };
    let has_base = |pool: &&Arc<Pool>| pool.models.iter().any(|base| target.pool.models.contains(base));
    let all = fleet.pools.iter().filter(has_base).flat_map(|pool| loaders(pool));
    all.filter(|worker| worker.adapter(name).is_none()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_below_a_directory_are_asked_for() {
        assert!(["sql", "org/repo/v1.2", "a..b"].into_iter().all(may_be_adapter));
        for name in ["", "/models/sql", "../sql", "a/../../b", "a\nb", &"a".repeat(257)] {
            assert!(!may_be_adapter(name), "{name}");
        }
    }
}
