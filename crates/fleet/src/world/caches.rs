//! The tiers that engines share, what routers know of all caches, and the blocks that a request fetches.

use std::collections::VecDeque;

use cairn_index::WorkerId;
use cairn_routing::{Decision, Micros, Reuse, WorkerEvent};

use super::peers::Peers;
use super::{Errand, Event, World};
use crate::engine_model::{CacheEvent, EngineHash, Medium, Timing};
use crate::store::{SharedStore, StoreChange};
use crate::view::CacheView;
use crate::{Caches, Engine, Request};

/// The leading tokens of a prompt that an engine can fetch, by source. The engine may have a part cached already.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Fetch {
    host_end: u32,
    /// The rank that the request names for a peer fetch, which comes before all other loads.
    pub(super) peer: Option<usize>,
    shared_end: u32,
}

impl Fetch {
    pub(super) fn end(self) -> u32 {
        self.host_end.max(self.shared_end)
    }

    /// The same fetch, with at least `tokens` in the host's tier.
    pub(super) fn with_host(self, tokens: u32) -> Self {
        Self {
            host_end: self.host_end.max(tokens),
            ..self
        }
    }

    /// The time that the last `tokens` take. Each source provides what the nearer sources lack.
    pub(super) fn duration(self, tokens: u32, timing: &Timing) -> Micros {
        let had = self.end().saturating_sub(tokens);
        let of_host = self.host_end.saturating_sub(had);
        let of_store = tokens.saturating_sub(of_host);
        let time = |tokens: u32, load: fn(&Timing, u64) -> Micros| match tokens {
            0 => Micros(0),
            tokens => load(timing, tokens.into()),
        };
        time(of_host, Timing::host_load).plus(time(of_store, Timing::shared_load))
    }
}

/// Changes of a cache in transit to the routers' view.
enum Published {
    /// (engine, its incarnation, events).
    Engine(usize, u32, Vec<CacheEvent>),
    Shared(Vec<StoreChange>),
    /// (host, changes of its tier).
    Host(usize, Vec<StoreChange>),
}

pub(super) struct Tiers {
    settings: Caches,
    shared: Option<SharedStore>,
    /// By host; empty if each engine has its own tier or none.
    hosts: Vec<SharedStore>,
    /// In order, each with the time of arrival at the view.
    published: VecDeque<(Micros, Published)>,
    batches: u64,
    pub(super) view: CacheView,
    /// `None` without peer fetch.
    pub(super) peers: Option<Peers>,
    /// The result of the latest [`Tiers::look_up`]: what each engine could reuse.
    reuse: Vec<(WorkerId, Reuse)>,
}

impl Tiers {
    pub(super) fn new(settings: Caches, routers: usize) -> Self {
        Self {
            settings,
            shared: settings.shared_blocks.map(SharedStore::new),
            hosts: Vec::new(),
            published: VecDeque::new(),
            batches: 0,
            view: CacheView::new(settings.shared_blocks.is_some()),
            peers: settings.peer_fetch.map(|peers| Peers::new(peers, routers)),
            reuse: Vec::new(),
        }
    }

    pub(super) fn add_engine(&mut self, engine: usize) {
        self.view.add_engine(engine, self.settings.host_blocks.is_some());
        self.reuse.push((WorkerId(engine as u32), Reuse::default()));
        if engine.is_multiple_of(self.settings.engines_per_host) {
            self.hosts.extend(self.settings.host_blocks.map(SharedStore::new));
        }
    }

    /// Finds what the view says about a prompt with blocks of `size` tokens.
    pub(super) fn look_up(&mut self, (router, request): (usize, &Request), engines: &[Engine], size: u32) {
        self.view.match_prefix(request.known_keys());
        let most = request.tokens.saturating_sub(1) / size * size;
        let shared_end = (self.view.shared_depth() * size).min(most);
        let per_host = self.settings.engines_per_host;
        for (engine, (_, reuse)) in self.reuse.iter_mut().enumerate() {
            let gpu = (self.view.depth(engine, Medium::Gpu) * size).min(most);
            let on_host = self.view.host_depth(engine - engine % per_host);
            let in_tier = (self.view.depth(engine, Medium::Cpu).max(on_host) * size).min(most);
            *reuse = Reuse {
                gpu,
                cpu: in_tier.saturating_sub(gpu),
                peer: 0,
                shared: shared_end.saturating_sub(gpu.max(in_tier)),
            };
        }
        if let Some(peers) = &mut self.peers {
            peers.look_up((router, request), &self.view, engines, &mut self.reuse);
        }
    }

    /// Each engine's reusable tokens of the prompt that was last looked up.
    pub(super) fn reuse(&self) -> &[(WorkerId, Reuse)] {
        &self.reuse
    }

    /// The tokens of the last looked-up prompt that aren't in an engine's own caches.
    pub(super) fn new_tokens(&self, request: &Request, engine: usize) -> u32 {
        let (_, reuse) = self.reuse[engine];
        request.tokens - reuse.gpu - reuse.cpu
    }

    /// The fetch that a router's decision about the last looked-up prompt requests of `reader`, and the tokens that the
    /// router expects to be cached.
    pub(super) fn fetch_of(&mut self, router: usize, decision: &Decision, reader: &Engine) -> (Fetch, u32) {
        let predicted = decision.predicted;
        let of_peer = (self.peers.as_mut()).and_then(|peers| peers.request(router, decision, reader));
        let fetch = Fetch {
            peer: of_peer.map(|(source, _)| source),
            ..Fetch::default()
        };
        let own = predicted.gpu + predicted.cpu + predicted.shared;
        (fetch, of_peer.map_or(own, |(_, tokens)| tokens))
    }

    /// Adds what the host's tier and the store have now. An engine looks into both, whatever the router expects.
    pub(super) fn available(
        &mut self,
        fetch: Fetch,
        engines: &[Engine],
        engine: usize,
        hashes: &[EngineHash],
    ) -> Fetch {
        let block = engines[engine].model.config().block_size;
        let tokens_in = |store: &mut SharedStore| {
            store.touch(hashes);
            store.cached_prefix(hashes) * block
        };
        let host = self.hosts.get_mut(engine / self.settings.engines_per_host);
        Fetch {
            host_end: host.map_or(0, tokens_in),
            peer: fetch.peer,
            shared_end: self.shared.as_mut().map_or(0, tokens_in),
        }
    }
}

impl World {
    /// Writes the blocks that an engine has stored to the shared tiers, and sends all changes to the view.
    pub(super) fn publish(&mut self, engine: usize, events: Vec<CacheEvent>) {
        if self.settings.has_control_plane {
            return self.errands.push_back(Errand::Publish(engine, events));
        }
        let tiers = &mut self.tiers;
        let (seen, host) = (
            self.now.plus(tiers.settings.index_lag),
            engine / tiers.settings.engines_per_host,
        );
        let of_host = tiers.hosts.get_mut(host).and_then(|tier| store(tier, &events));
        let of_all = tiers.shared.as_mut().and_then(|shared| store(shared, &events));
        let is_scheduled = !tiers.published.is_empty();
        if let Some(changes) = of_host {
            tiers.published.push_back((seen, Published::Host(host, changes)));
        }
        if let Some(changes) = of_all
            && tiers.settings.is_shared_indexed
        {
            tiers.published.push_back((seen, Published::Shared(changes)));
        }
        let of_engine = Published::Engine(engine, self.engines[engine].incarnation, events);
        tiers.published.push_back((seen, of_engine));
        if !is_scheduled {
            self.schedule(seen, Event::ViewUpdate);
        }
    }

    /// Applies the changes that have arrived. Only the next pending change has an event, which keeps the heap small.
    pub(super) fn update_view(&mut self) {
        while let Some(&(seen, _)) = self.tiers.published.front() {
            if seen > self.now {
                return self.schedule(seen, Event::ViewUpdate);
            }
            let tiers = &mut self.tiers;
            match tiers.published.pop_front().map(|(_, published)| published) {
                None => return,
                Some(Published::Shared(changes)) => tiers.view.apply_shared(&changes),
                Some(Published::Host(host, changes)) => {
                    let first_engine = host * tiers.settings.engines_per_host;
                    tiers.view.apply_host_tier(first_engine, &changes);
                }
                Some(Published::Engine(at, incarnation, events)) => {
                    tiers.batches += 1;
                    let engine = &mut self.engines[at];
                    let arrives =
                        engine.incarnation == incarnation && !tiers.batches.is_multiple_of(tiers.settings.lost_one_in);
                    if arrives && tiers.view.apply_events(at, &mut engine.mirror, &events) {
                        self.tell_routers(at, || WorkerEvent::CacheLost);
                    }
                }
            }
        }
    }
}

/// Returns the changes of the store, if there are any.
fn store(store: &mut SharedStore, events: &[CacheEvent]) -> Option<Vec<StoreChange>> {
    let mut changes = Vec::new();
    for event in events {
        match event {
            CacheEvent::Stored { hashes, parent, .. } => store.store(*parent, hashes, &mut changes),
            CacheEvent::Removed { .. } | CacheEvent::Cleared => {}
        }
    }
    Some(changes).filter(|changes| !changes.is_empty())
}
