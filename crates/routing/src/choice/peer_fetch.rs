//! Who can fetch which blocks from another engine's CPU tier. Live routers and simulated routers both use this rule.
//!
//! The rule follows vLLM's `p2p` tier (`v1/kv_offload/tiering/p2p`). A request names one peer. The engine that computes
//! the prompt copies the chunks that it lacks from the peer's CPU tier to its own, and computes the rest. The roles of
//! the two engines don't matter. The decode half of a disaggregated request never fetches, because it gets the whole
//! prompt from the prefill.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use cairn_index::WorkerId;

use crate::{Choice, Reuse};

/// The number of equally good sources among which a reader looks for one with a session. It bounds the time of a lookup
/// if a whole fleet has the prefix.
const EQUAL_SOURCES_MAX: usize = 8;

/// A worker whose engine has a `p2p` tier.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Peer {
    /// The worker.
    pub worker: WorkerId,
    /// Blocks move only between workers with the same number. 0 matches any.
    pub revision: u32,
    /// Blocks move only between workers with the same number. 0 matches any.
    pub transfer_domain: u32,
    /// The tokens in a chunk of the CPU tier. Engines with unequal chunks reject each other. 0 is unknown, and matches any.
    pub chunk_tokens: u32,
    /// Whether the tier also gets generated tokens (`"offload_prompt_only":false`).
    pub offloads_output: bool,
    /// Whether the engine responds. A reader waits for 8 s for a peer that doesn't.
    pub is_healthy: bool,
}

impl Peer {
    /// Whether the two engines accept each other's blocks.
    #[must_use]
    pub fn matches(&self, other: &Self) -> bool {
        let agree = |own: u32, other: u32| own == other || own == 0 || other == 0;
        agree(self.revision, other.revision)
            && agree(self.transfer_domain, other.transfer_domain)
            && agree(self.chunk_tokens, other.chunk_tokens)
    }
}

/// What a router knows about the leading tokens of a prompt that a peer has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PeerPrefix {
    /// The index lists these tokens for the CPU tier.
    InTier(u32),
    /// Only the GPU cache is known. An engine copies blocks to the tier as soon as it has computed them.
    OnGpu {
        /// The cached tokens.
        tokens: u32,
        /// How many of them, at the end, the engine has generated.
        output: u32,
    },
}

/// The pairs of engines that have a session. The first request that names a peer opens one, but doesn't wait for the
/// handshake, and so fetches nothing. A session serves both directions.
#[derive(Clone, Debug, Default)]
pub struct PeerSessions {
    pairs: BTreeSet<[WorkerId; 2]>,
    /// Any two of these have a session.
    established: BTreeSet<WorkerId>,
    barred: BTreeSet<[WorkerId; 2]>,
}

impl PeerSessions {
    /// Records that a worker has a session with all other established workers, as in a fleet that has run for long.
    pub fn establish(&mut self, worker: WorkerId) {
        self.established.insert(worker);
    }

    /// Records that one engine got a request that names the other.
    pub fn open(&mut self, reader: WorkerId, source: WorkerId) {
        if !self.is_open(reader, source) {
            self.pairs.insert(pair(reader, source));
        }
    }

    /// Whether a fetch between the two can succeed.
    #[must_use]
    pub fn is_open(&self, reader: WorkerId, source: WorkerId) -> bool {
        let pair = pair(reader, source);
        pair.iter().all(|worker| self.established.contains(worker)) || self.pairs.contains(&pair)
    }

    /// Lets no request of the two name the other, because their fetches fail.
    pub fn bar(&mut self, reader: WorkerId, source: WorkerId) {
        self.pairs.remove(&pair(reader, source));
        self.barred.insert(pair(reader, source));
    }

    /// Lets the pair try again. Its next fetch counts as a first one.
    pub fn lift_bar(&mut self, reader: WorkerId, source: WorkerId) {
        self.barred.remove(&pair(reader, source));
    }

    fn is_barred(&self, reader: WorkerId, source: WorkerId) -> bool {
        self.barred.contains(&pair(reader, source))
    }

    /// Ends the sessions of a worker that has restarted or was removed.
    pub fn close(&mut self, worker: WorkerId) {
        self.established.remove(&worker);
        self.pairs.retain(|pair| !pair.contains(&worker));
        self.barred.retain(|pair| !pair.contains(&worker));
    }
}

fn pair(one: WorkerId, other: WorkerId) -> [WorkerId; 2] {
    [one.min(other), one.max(other)]
}

/// A fetch that a request can ask for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PeerFetch {
    /// The worker to read from.
    pub source: WorkerId,
    /// The leading tokens of the prompt that the source can send, including those that the reader has.
    pub end: u32,
    /// Whether the request only opens the pair's session.
    pub is_first: bool,
}

/// The peers that can send a part of one request's prompt.
#[derive(Clone, Debug, Default)]
pub struct PeerSources {
    /// Each with the tokens that it can send, the longest prefix first.
    sources: Vec<(Peer, u32)>,
    /// The most tokens of a hit. An engine may load the prompt's last token, but always computes it again.
    tokens_max: u32,
}

impl PeerSources {
    /// The sources for a request with this number of `prompts`. The prompts of a list share one transfer id, which makes
    /// their fetches fail at random, so a list has no source.
    #[must_use]
    pub fn new(prompts: u32, prompt_tokens: u32, peers: impl IntoIterator<Item = (Peer, PeerPrefix)>) -> Self {
        if prompts > 1 {
            return Self::default();
        }
        let readable = |(peer, prefix): (Peer, PeerPrefix)| {
            let in_tier = match prefix {
                PeerPrefix::InTier(tokens) => tokens,
                PeerPrefix::OnGpu { tokens, .. } if peer.offloads_output => tokens,
                PeerPrefix::OnGpu { tokens, output } => tokens.saturating_sub(output),
            };
            let tokens = in_tier.min(prompt_tokens);
            let end = tokens - tokens % peer.chunk_tokens.max(1);
            (peer.is_healthy && end > 0).then_some((peer, end))
        };
        let mut sources: Vec<_> = peers.into_iter().filter_map(readable).collect();
        sources.sort_unstable_by_key(|(peer, end)| (Reverse(*end), peer.worker));
        Self {
            sources,
            tokens_max: prompt_tokens.saturating_sub(1),
        }
    }

    /// Whether no worker can fetch anything.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sources.is_empty()
    }

    /// The cached tokens of `reader` with those that it can fetch. `own` has no tokens of peers.
    #[must_use]
    pub fn reuse(&self, reader: &Peer, own: Reuse, sessions: &PeerSessions) -> Reuse {
        let fetch = self.best(reader, own, sessions).filter(|fetch| !fetch.is_first);
        let peer = fetch.map_or(0, |fetch| fetch.end - local_tokens(own));
        Reuse {
            peer,
            shared: own.shared.saturating_sub(peer),
            ..own
        }
    }

    /// The fetch that the request asks of `reader`, which is the worker that computes the prompt. The caller then
    /// [opens](PeerSessions::open) the pair's session.
    #[must_use]
    pub fn fetch(&self, choice: &Choice, reader: &Peer, sessions: &PeerSessions) -> Option<PeerFetch> {
        if reader.worker != choice.prefill_worker() {
            return None;
        }
        let fetch = self.best(reader, choice.predicted, sessions)?;
        (fetch.is_first || choice.predicted.peer > 0).then_some(fetch)
    }

    /// The longest prefix that goes beyond the reader's own. A source with a session is preferred to its equals.
    fn best(&self, reader: &Peer, own: Reuse, sessions: &PeerSessions) -> Option<PeerFetch> {
        let longer = self
            .sources
            .iter()
            .take_while(|(_, end)| self.tokens_max.min(*end) > local_tokens(own));
        let usable = longer.filter(|(source, end)| {
            // An engine loads nothing unless it gains a whole chunk over its GPU cache.
            *end >= own.gpu.saturating_add(source.chunk_tokens)
                && source.worker != reader.worker
                && source.matches(reader)
                && !sessions.is_barred(reader.worker, source.worker)
        });
        let fetches = usable.take(EQUAL_SOURCES_MAX).map(|(source, end)| PeerFetch {
            source: source.worker,
            end: self.tokens_max.min(*end),
            is_first: !sessions.is_open(reader.worker, source.worker),
        });
        fetches.min_by_key(|fetch| (Reverse(fetch.end), fetch.is_first))
    }
}

fn local_tokens(reuse: Reuse) -> u32 {
    reuse.gpu.saturating_add(reuse.cpu)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Plan, Reason, Risk, Terms};

    const PROMPT: u32 = 1_025;

    fn peer(id: u32) -> Peer {
        Peer {
            worker: WorkerId(id),
            revision: 1,
            transfer_domain: 1,
            chunk_tokens: 32,
            offloads_output: false,
            is_healthy: true,
        }
    }

    fn changed(change: fn(&mut Peer)) -> Peer {
        let mut source = peer(1);
        change(&mut source);
        source
    }

    fn sessions(sources: &[u32]) -> PeerSessions {
        let mut sessions = PeerSessions::default();
        for source in sources {
            sessions.open(WorkerId(*source), WorkerId(0));
        }
        sessions
    }

    fn fetched(source: Peer, prefix: PeerPrefix) -> u32 {
        let sources = PeerSources::new(1, PROMPT, [(source, prefix)]);
        sources.reuse(&peer(0), Reuse::default(), &sessions(&[1])).peer
    }

    fn choice(plan: Plan, peer: u32) -> Choice {
        Choice {
            inferred_tokens: 0,
            plan,
            runner_up: None,
            reason: Reason::LeastCost,
            predicted: Reuse {
                peer,
                ..Reuse::default()
            },
            speculative_tokens: 0,
            terms: Terms::default(),
            risk: Risk::default(),
            ordinal: 0,
            draw: 0,
        }
    }

    #[test]
    fn only_whole_chunks_of_the_tier_are_fetched() {
        assert_eq!(fetched(peer(1), PeerPrefix::InTier(1_000)), 992);
        assert_eq!(fetched(peer(1), PeerPrefix::InTier(4_096)), 1_024);
        let with_output = PeerPrefix::OnGpu {
            tokens: 1_024,
            output: 200,
        };
        assert_eq!(fetched(peer(1), with_output), 800);
        assert_eq!(fetched(changed(|peer| peer.offloads_output = true), with_output), 1_024);
    }

    #[test]
    fn source_must_match_the_reader_and_be_healthy() {
        let from = |change| fetched(changed(change), PeerPrefix::InTier(512));
        assert_eq!(from(|peer| peer.revision = 2), 0);
        assert_eq!(from(|peer| peer.transfer_domain = 2), 0);
        assert_eq!(from(|peer| peer.chunk_tokens = 256), 0);
        assert_eq!(from(|peer| peer.is_healthy = false), 0);
        assert_eq!(from(|peer| peer.revision = 0), 512);
        assert_eq!(from(|peer| peer.transfer_domain = 0), 512);
    }

    #[test]
    fn fetch_needs_a_whole_chunk_and_may_reach_the_last_token() {
        let large = |id| Peer {
            chunk_tokens: 256,
            ..peer(id)
        };
        let sources = PeerSources::new(1, 1_024, [(large(1), PeerPrefix::InTier(1_024))]);
        let after = |gpu| Reuse {
            gpu,
            ..Reuse::default()
        };
        let fetched = |gpu| sources.reuse(&large(0), after(gpu), &sessions(&[1])).peer;
        assert_eq!([0, 768, 800].map(fetched), [1_023, 255, 0]);
    }

    #[test]
    fn barred_source_gives_way_to_a_shorter_one() {
        let prefixes = [(peer(1), PeerPrefix::InTier(512)), (peer(2), PeerPrefix::InTier(256))];
        let sources = PeerSources::new(1, PROMPT, prefixes);
        let mut sessions = sessions(&[1, 2]);
        sessions.bar(WorkerId(1), WorkerId(0));
        assert_eq!(sources.reuse(&peer(0), Reuse::default(), &sessions).peer, 256);
        sessions.lift_bar(WorkerId(0), WorkerId(1));
        let fetch = sources.best(&peer(0), Reuse::default(), &sessions).unwrap();
        assert_eq!((fetch.source, fetch.is_first), (WorkerId(1), true));
    }

    #[test]
    fn list_of_prompts_has_no_source() {
        assert!(PeerSources::new(2, PROMPT, [(peer(1), PeerPrefix::InTier(512))]).is_empty());
    }

    #[test]
    fn fetch_continues_own_tiers_and_shortens_the_store() {
        let sources = PeerSources::new(1, PROMPT, [(peer(1), PeerPrefix::InTier(512))]);
        let reuse = |gpu, cpu, peer, shared| Reuse { gpu, cpu, peer, shared };
        let with_peer = |own| sources.reuse(&peer(0), own, &sessions(&[1]));
        assert_eq!(with_peer(reuse(64, 64, 0, 512)), reuse(64, 64, 384, 128));
        assert_eq!(with_peer(reuse(256, 512, 0, 0)), reuse(256, 512, 0, 0));
    }

    #[test]
    fn first_fetch_is_requested_but_not_predicted() {
        let sources = PeerSources::new(1, PROMPT, [(peer(1), PeerPrefix::InTier(512))]);
        let whole = choice(Plan::Whole { worker: WorkerId(0) }, 0);
        let mut sessions = sessions(&[1]);
        assert_eq!(
            sources.fetch(&whole, &peer(0), &sessions),
            None,
            "computing was cheaper"
        );
        sessions.close(WorkerId(1));
        assert_eq!(sources.reuse(&peer(0), Reuse::default(), &sessions).peer, 0);
        assert!(sources.fetch(&whole, &peer(0), &sessions).unwrap().is_first);
    }

    #[test]
    fn only_the_prefill_of_a_split_fetches() {
        let sources = PeerSources::new(1, PROMPT, [1, 2].map(|id| (peer(id), PeerPrefix::InTier(512))));
        let plan = Plan::Split {
            prefill: WorkerId(0),
            decode: WorkerId(3),
        };
        let fetch = |reader| sources.fetch(&choice(plan, 512), &peer(reader), &sessions(&[2]));
        assert_eq!(fetch(0).map(|fetch| fetch.source), Some(WorkerId(2)));
        assert_eq!(fetch(3), None);
    }
}
