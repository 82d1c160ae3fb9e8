//! Peer fetch: what routers ask for by [`cairn_routing::PeerSources`], and what the engines then send to each other.

use cairn_index::WorkerId;
use cairn_routing::{Choice, Micros, Peer, PeerPrefix, PeerSessions, PeerSources, Reuse};

use super::{Event, World};
use crate::engine_model::{EngineHash, FetchStart, Medium, RequestId};
use crate::view::CacheView;
use crate::{Call, Engine, FetchedBlocks, PeerSettings, Request, State};

/// How long vLLM waits for a peer's answer to a lookup, and for the blocks (`p2p/session/client.py`).
const LOOKUP_TIMEOUT: Micros = Micros::from_ms(8_000);
const LOAD_TIMEOUT: Micros = Micros::from_ms(10_000);

/// The state of peer fetch in routers and engines.
pub(super) struct Peers {
    settings: PeerSettings,
    /// The sessions between engines.
    sessions: PeerSessions,
    /// By router: the sessions that its own requests have opened.
    known: Vec<PeerSessions>,
    /// The result of the latest [`Peers::look_up`].
    sources: PeerSources,
    /// By rank. Fetches take turns on the links of both ends.
    links: Vec<Links>,
}

/// When a rank has sent, and received, the blocks of all fetches so far.
#[derive(Clone, Copy, Default)]
struct Links {
    sent: Micros,
    received: Micros,
}

impl Peers {
    pub(super) fn new(settings: PeerSettings, routers: usize) -> Self {
        Self {
            settings,
            sessions: PeerSessions::default(),
            known: vec![PeerSessions::default(); routers],
            sources: PeerSources::default(),
            links: Vec::new(),
        }
    }

    /// Gives a rank sessions with the other ranks that were there at the start. A trace comes from a running fleet, in
    /// which sessions last as long as the engines.
    pub(super) fn establish(&mut self, rank: usize) {
        for sessions in self.known.iter_mut().chain([&mut self.sessions]) {
            sessions.establish(WorkerId(rank as u32));
        }
    }

    /// Ends the sessions of a rank that starts again.
    pub(super) fn close(&mut self, rank: usize) {
        for sessions in self.known.iter_mut().chain([&mut self.sessions]) {
            sessions.close(WorkerId(rank as u32));
        }
    }

    /// Finds the sources of the prompt that `view` has just matched, and adds their tokens to each rank's `reuse`.
    pub(super) fn look_up(
        &mut self,
        (router, request): (usize, &Request),
        view: &CacheView,
        engines: &[Engine],
        reuse: &mut [(WorkerId, Reuse)],
    ) {
        let in_tiers = engines.iter().enumerate().filter_map(|(at, engine)| {
            let tokens = view.depth(at, Medium::Cpu) * engine.model.config().block_size;
            Some((peer(engine)?, PeerPrefix::InTier(tokens)))
        });
        self.sources = PeerSources::new(request.prompts, request.tokens, in_tiers);
        if self.settings.after_routing || self.sources.is_empty() {
            return;
        }
        for (engine, (_, reuse)) in engines.iter().zip(reuse) {
            if let Some(reader) = peer(engine) {
                *reuse = self.sources.reuse(&reader, *reuse, &self.known[router]);
            }
        }
    }

    /// The rank that a router names as the source of the last looked-up prompt, and all tokens that the router then
    /// expects to be cached.
    pub(super) fn request(&mut self, router: usize, choice: &Choice, reader: &Engine) -> Option<(usize, u32)> {
        let (reader, known) = (peer(reader)?, &mut self.known[router]);
        let mut choice = *choice;
        if self.settings.after_routing {
            choice.predicted = self.sources.reuse(&reader, choice.predicted, known);
        }
        let fetch = self.sources.fetch(&choice, &reader, known)?;
        known.open(reader.worker, fetch.source);
        Some((fetch.source.0 as usize, choice.predicted.tokens()))
    }

    /// Books both links for `span`, and returns the end; `None` if the reader gives up earlier.
    fn book(&mut self, source: usize, reader: usize, asked: Micros, span: Micros) -> Option<Micros> {
        let ranks = self.links.len().max(source.max(reader) + 1);
        self.links.resize(ranks, Links::default());
        let start = asked.max(self.links[source].sent).max(self.links[reader].received);
        let (end, deadline) = (start.plus(span), asked.plus(LOAD_TIMEOUT));
        self.links[source].sent = end.min(deadline);
        self.links[reader].received = end.min(deadline);
        (end <= deadline).then_some(end)
    }
}

/// What routers know of a rank; `None` without a tier.
fn peer(engine: &Engine) -> Option<Peer> {
    let (config, facts) = (engine.model.config(), &engine.facts);
    config.cpu.map(|_| Peer {
        worker: facts.worker,
        revision: 0,
        transfer_domain: facts.transfer_domain,
        chunk_tokens: config.cpu_chunk * config.block_size,
        offloads_output: true,
        is_healthy: facts.healthy && !facts.fails_checks,
    })
}

impl World {
    /// Carries out a fetch that a rank has begun.
    pub(super) fn start_fetch(&mut self, reader: usize, start: FetchStart) {
        let call = &self.calls[Call::id_of(start.id)];
        let Some(source) = call.peer.filter(|_| call.job == start.id.0) else {
            return;
        };
        let (at, blocks) = self.outcome_of_fetch(source, reader, start);
        let (job, blocks) = (start.id.0, blocks as u32);
        let tokens = (blocks - start.first as u32) * self.block_tokens();
        self.calls[Call::id_of(start.id)].fetched = (tokens > 0).then_some(FetchedBlocks { source, tokens });
        self.schedule(at, Event::FetchDone { job, blocks });
    }

    pub(super) fn end_fetch(&mut self, job: u64, blocks: u32) {
        let tokens = blocks * self.block_tokens();
        let call = &mut self.calls[Call::id_of(RequestId(job))];
        if let (State::Running(engine), true) = (&call.state, call.job == job) {
            let engine = *engine;
            call.fetch = call.fetch.map(|fetch| fetch.with_host(tokens));
            self.operate(engine, |model, now| {
                model.fetch_done(now, RequestId(job), blocks as usize);
            });
        }
    }

    /// When a fetch ends, and how many leading blocks the reader has then.
    fn outcome_of_fetch(&mut self, source: usize, reader: usize, start: FetchStart) -> (Micros, usize) {
        let is_silent = self.engines[source].is_frozen;
        let factor = self.network.factor(self.engine_of(source), self.engine_of(reader));
        let nothing_after = |wait: Micros| (start.at.plus(wait), start.first);
        let Some(peers) = &mut self.tiers.peers else {
            return nothing_after(Micros(0));
        };
        let [from, to] = [source, reader].map(|rank| WorkerId(rank as u32));
        if !peers.sessions.is_open(to, from) {
            peers.sessions.open(to, from);
            return nothing_after(Micros(0));
        }
        if is_silent {
            return nothing_after(LOOKUP_TIMEOUT);
        }
        let (request, config) = (
            &self.calls[Call::id_of(start.id)].request,
            self.engines[reader].model.config(),
        );
        let wanted = ((request.tokens - 1) / config.block_size) as usize;
        let hashes = Vec::from_iter(request.keys.iter().take(wanted).map(|key| EngineHash(key.0)));
        let end = self.engines[source].model.tier_end(&hashes, start.first);
        let lookup = Micros::from_seconds(config.timing.transfer_base_s);
        if end == start.first {
            return nothing_after(lookup);
        }
        let Some(factor) = factor else {
            return nothing_after(LOAD_TIMEOUT);
        };
        let tokens = (end - start.first) as f64 * f64::from(config.block_size);
        let span = Micros::from_seconds(tokens * peers.settings.token_s * factor);
        let done = peers.book(source, reader, start.at.plus(lookup), span);
        done.map_or(nothing_after(LOAD_TIMEOUT), |done| (done, end))
    }
}
