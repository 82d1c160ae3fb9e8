//! Counts the peer fetches of each pool by the worker that has sent the blocks.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::pages::savings::Peer;

/// Maximum number of workers that are counted by name. Workers come and go.
const PEERS_MAX: usize = 1_024;
/// The name of all further workers.
const OTHER: &str = "other";

/// The counters of one worker.
#[derive(Clone, Copy, Default)]
pub(super) struct Sent {
    fetches: u64,
    /// The fetches that have brought no tokens.
    empty_fetches: u64,
    tokens: u64,
}

/// The counters by pool and worker.
pub(super) type SentByPeer = BTreeMap<(String, String), Sent>;

/// The counters since the router's start.
#[derive(Default)]
pub(crate) struct PeerCounters(Mutex<SentByPeer>);

impl PeerCounters {
    /// Adds a fetch that was expected to bring tokens, and has brought `tokens`.
    pub(crate) fn add(&self, pool: &str, peer: &str, tokens: u64) {
        let mut key = (pool.to_owned(), peer.to_owned());
        let mut all = self.0.lock();
        if all.len() >= PEERS_MAX && !all.contains_key(&key) {
            OTHER.clone_into(&mut key.1);
        }
        let sent = all.entry(key).or_default();
        sent.fetches += 1;
        sent.empty_fetches += u64::from(tokens == 0);
        sent.tokens += tokens;
    }

    pub(super) fn totals(&self) -> SentByPeer {
        self.0.lock().clone()
    }

    /// The increase of the counters since `before`.
    pub(super) fn rows(&self, before: Option<&SentByPeer>) -> Vec<Peer> {
        let row = |(key, now): (&(String, String), &Sent)| {
            let before = before.and_then(|before| before.get(key)).copied().unwrap_or_default();
            (now.fetches > before.fetches).then(|| Peer {
                pool: key.0.clone(),
                worker: key.1.clone(),
                fetches: now.fetches - before.fetches,
                empty_fetches: now.empty_fetches - before.empty_fetches,
                tokens: now.tokens - before.tokens,
            })
        };
        self.0.lock().iter().filter_map(row).collect()
    }
}
