//! Applies the rule of peer fetch ([`PeerSources`]) to a request in the live fleet.
//!
//! The peer sends the part of the prompt that it still has, and the reader computes the rest. So an outdated choice only costs a
//! lookup.

use std::sync::Arc;
use std::time::Instant;

use cairn_index::{OwnTier, Role, WorkerId, WorkerOverlap};
use cairn_routing::{Choice, Peer, PeerPrefix, PeerSessions, PeerSources, Plan, Reuse, ReuseByWorker};

use super::fetch::{Fetch, FetchSummary};
use crate::api::Endpoint;
use crate::fleet::cluster::Cluster;
use crate::fleet::edits::Edit;
use crate::fleet::engines::Health;
use crate::fleet::peer_links::PeerLinks;
use crate::fleet::pool::{Pool, Worker};
use crate::pipeline::prepare::routing_request::RoutingRequest;

/// The workers that other workers can fetch a prompt's blocks from.
pub(crate) struct KvSource<'a> {
    request: &'a RoutingRequest,
    links: &'a Arc<PeerLinks>,
    /// Blocks of one variant of the request are of no use to another, so each has its own sources.
    variants: Vec<Variant<'a>>,
}

/// The peers among engines that make the same blocks of a prompt.
struct Variant<'a> {
    pool: &'a Pool,
    sources: PeerSources,
    /// The workers that can fetch for this request, sorted by id.
    readers: Vec<Peer>,
}

impl<'a> KvSource<'a> {
    /// `None` if the engines can't read from each other, or if none has blocks of the prompt to send.
    pub(crate) fn find(
        cluster: &'a Cluster,
        request: &'a RoutingRequest,
        endpoint: Endpoint,
        overlaps: &[WorkerOverlap],
    ) -> Option<Self> {
        if !endpoint.api().takes_peer {
            return None;
        }
        let of_variant = |variant: &'a RoutingRequest| {
            let pool = &*variant.pool;
            let local = overlaps.iter().map(|found| found.overlap.gpu + found.overlap.cpu);
            let tiers = variant.own_tiers(cluster.view(), local.min()?);
            let mut readers = Vec::new();
            let mut prefixes = Vec::new();
            for (worker, peer, tier) in peers(pool, &tiers) {
                // A gateway's sidecar writes the prefill request itself.
                let is_behind_sidecar = request.has_sidecar && worker.spec.role == Role::Prefill;
                if !is_behind_sidecar && worker.engine.edits.grants(Edit::Transfer.at(endpoint)) {
                    readers.push(peer);
                }
                // The blocks of an outdated version of an adapter have the same keys.
                let has_adapter = variant.adapter.is_empty() || worker.adapter(&variant.adapter).is_some();
                if has_adapter && !request.spare.contains(&worker.id) {
                    prefixes.push((peer, prefix(worker, tier, overlaps.reuse(worker.id))));
                }
            }
            let sources = PeerSources::new(variant.prompts, variant.prompt_tokens, prefixes);
            (!sources.is_empty()).then_some(Variant { pool, sources, readers })
        };
        let all = std::iter::once(request).chain(&request.variants);
        let variants = Vec::from_iter(all.filter(|variant| variant.pool.shares_blocks).filter_map(of_variant));
        (!variants.is_empty()).then_some(Self {
            request,
            links: &cluster.peer_links,
            variants,
        })
    }

    fn reader(&self, id: WorkerId) -> Option<(&Variant<'a>, &Peer)> {
        self.variants.iter().find_map(|variant| {
            let at = variant.readers.binary_search_by_key(&id, |reader| reader.worker).ok()?;
            Some((variant, &variant.readers[at]))
        })
    }

    /// The cached tokens of each worker, including tokens that the worker can fetch.
    pub(crate) fn reuse(&self, overlaps: &[WorkerOverlap]) -> Vec<(WorkerId, Reuse)> {
        self.links.with_sessions(Instant::now(), |sessions| {
            let with_fetched = |found: &WorkerOverlap| {
                let own = overlaps.reuse(found.worker);
                let reader = self.reader(found.worker);
                let reuse = reader.map_or(own, |(variant, reader)| variant.sources.reuse(reader, own, sessions));
                (found.worker, reuse)
            };
            overlaps.iter().map(with_fetched).collect()
        })
    }

    /// The fetch that a choice asks of the worker that computes the prompt.
    pub(crate) fn fetch(&self, choice: &Choice) -> Option<Fetch> {
        if self.request.has_sidecar && matches!(choice.plan, Plan::Split { .. }) {
            return None;
        }
        let (variant, reader) = self.reader(choice.prefill_worker())?;
        let find = |sessions: &PeerSessions| variant.sources.fetch(choice, reader, sessions);
        let fetch = self.links.with_sessions(Instant::now(), find)?;
        let source = worker_of(variant.pool, fetch.source)?;
        let (host, port) = source.peer_address()?;
        let id = format!("{:032x}", rand::random::<u128>());
        let own_tokens = choice.predicted.gpu + choice.predicted.cpu;
        Some(Fetch {
            summary: FetchSummary {
                peer: source.name().into(),
                tokens: fetch.end.saturating_sub(own_tokens),
                is_first: fetch.is_first,
            },
            links: Arc::clone(self.links),
            reader: reader.worker,
            source: source.id,
            own_tokens,
            member: (source.dialect().peer_fetch?.source)(host, port, &id),
        })
    }
}

/// The workers of a pool that take part in peer fetch, in the order of their `tiers`.
pub(crate) fn peers<'a>(pool: &'a Pool, tiers: &'a [OwnTier]) -> impl Iterator<Item = (&'a Worker, Peer, &'a OwnTier)> {
    let mut domains: Vec<&str> = Vec::new();
    tiers.iter().filter_map(move |tier| {
        let worker = worker_of(pool, tier.worker)?;
        worker.peer_address()?;
        let domain = worker.transfer_domain.as_deref().map(|name| {
            domains.iter().position(|known| *known == name).unwrap_or_else(|| {
                domains.push(name);
                domains.len() - 1
            })
        });
        let named_chunk = worker.spec.description.peer_tier.chunk_tokens;
        let peer = Peer {
            worker: worker.id,
            revision: worker.revision_id().map_or(0, std::num::NonZeroU32::get),
            transfer_domain: domain.map_or(0, |at| at as u32 + 1),
            chunk_tokens: named_chunk.or(tier.chunk_tokens).unwrap_or(0),
            // No engine reports this setting. The CPU cache's events show its effect.
            offloads_output: true,
            is_healthy: worker.engine.health() == Health::Healthy && !worker.engine.is_asleep(),
        };
        Some((worker, peer, tier))
    })
}

/// What a worker can send of a prompt, of which it reuses `own` itself.
fn prefix(worker: &Worker, tier: &OwnTier, own: Reuse) -> PeerPrefix {
    let has_only_bootstrap = worker.spec.description.peer_tier == cairn_index::PeerTier::default();
    match tier.end {
        // `bootstrap` has always worked for an engine that says nothing about its CPU cache.
        None if has_only_bootstrap => PeerPrefix::OnGpu {
            tokens: own.gpu + own.cpu,
            output: 0,
        },
        end => PeerPrefix::InTier(end.unwrap_or(0)),
    }
}

fn worker_of(pool: &Pool, id: WorkerId) -> Option<&Worker> {
    let at = pool.workers.binary_search_by_key(&id, |worker| worker.id).ok()?;
    pool.workers.get(at)
}
