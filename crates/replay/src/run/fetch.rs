//! Blocks that a request fetches from its host's tier, another engine or the shared store, and the time that this takes.

use super::routers::FetchSources;
use super::shared_store::{SharedStore, StoreChange};
use super::{Event, Published, Simulation};
use cairn_fleet::engine_model::{CacheEvent, EngineHash, Micros, Timing, TransferStart};

/// A fetch that a router chose. The engine decides how much of it it needs.
#[derive(Clone, Copy)]
pub(super) struct PendingFetch {
    /// Number of leading tokens that can be fetched; the engine may have some of them already.
    end: u32,
    /// Number of leading tokens that the host's tier has.
    host_end: u32,
    /// Number of leading tokens that the other engine has. The remaining ones come from the shared store.
    peer_end: u32,
}

impl Simulation<'_> {
    /// Registers a fetch, limited to what the sources have now. Returns the number of leading tokens that it provides. An
    /// engine always looks into its host's tier.
    pub(super) fn start_fetch(
        &mut self,
        index: usize,
        engine: usize,
        fetch: FetchSources,
        hashes: &[EngineHash],
    ) -> u32 {
        let block = self.options.block_size;
        let host = engine / self.options.engines_per_host as usize;
        let host_end = self.host_tiers.get_mut(host).map_or(0, |tier| {
            tier.touch(hashes);
            tier.cached_prefix(hashes) * block
        });
        let peer_end = fetch.peer.map_or(0, |(peer, tokens)| {
            tokens.min(self.fleet.cached_prefix(peer, hashes) * block)
        });
        let shared_end = self.shared.as_mut().map_or(0, |store| {
            store.touch(hashes);
            fetch.shared.min(store.cached_prefix(hashes) * block)
        });
        let end = host_end.max(peer_end).max(shared_end);
        if end > 0 {
            let fetch = PendingFetch {
                end,
                host_end,
                peer_end,
            };
            self.pending_fetches.insert(index as u64, fetch);
        }
        end
    }

    /// Returns the duration of a transfer that an engine starts.
    pub(super) fn fetch_duration(&mut self, index: usize, transfer: &TransferStart) -> Micros {
        let timing = &self.fleet.config().timing;
        // A decode engine pulls all blocks from its prefill engine.
        let pulls = self
            .disaggregated
            .get(&(index as u64))
            .is_some_and(|request| request.cached.is_some());
        match self.pending_fetches.remove(&(index as u64)) {
            Some(PendingFetch {
                end,
                host_end,
                peer_end,
            }) if !pulls => {
                // Each source provides what the nearer ones lack.
                let had = end.saturating_sub(transfer.tokens);
                let of_host = host_end.saturating_sub(had);
                let of_peer = peer_end.saturating_sub(had.max(host_end));
                let of_store = transfer.tokens.saturating_sub(of_host + of_peer);
                let time = |tokens: u32, load: fn(&Timing, u64) -> Micros| match tokens {
                    0 => Micros(0),
                    tokens => load(timing, tokens.into()),
                };
                time(of_host, Timing::host_load)
                    .plus(time(of_peer, Timing::transfer))
                    .plus(time(of_store, Timing::shared_load))
            }
            Some(_) | None => transfer.span,
        }
    }

    /// Writes the blocks that an engine stored to its host's tier and to the shared store.
    pub(super) fn store_shared(&mut self, engine: usize, events: &[CacheEvent], seen: Micros) {
        let host = engine / self.options.engines_per_host as usize;
        let of_host = self.host_tiers.get_mut(host).map(|tier| store_events(tier, events));
        let of_all = self.shared.as_mut().map(|store| store_events(store, events));
        let of_host = of_host.map(|changes| (changes.is_empty(), Published::Host(host, changes)));
        let of_all = of_all.map(|changes| (changes.is_empty(), Published::Shared(changes)));
        for (empty, published) in of_host.into_iter().chain(of_all) {
            if !empty {
                self.published.push_back((seen, published));
                self.schedule(seen, Event::ViewUpdate);
            }
        }
    }
}

fn store_events(store: &mut SharedStore, events: &[CacheEvent]) -> Vec<StoreChange> {
    let mut changes = Vec::new();
    for event in events {
        match event {
            CacheEvent::Stored { hashes, parent, .. } => store.store(*parent, hashes, &mut changes),
            CacheEvent::Removed { .. } | CacheEvent::Cleared => {}
        }
    }
    changes
}
