//! An engine's KV transfer behaviour, as observed in disaggregated requests.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_checks::thresholds::FEATURE_FAILURES_REPORTED_FOR;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::api::Endpoint;

/// An endpoint without transfers is tried again after this time. Each try computes a prompt twice.
const RETRY_AFTER: Duration = Duration::from_secs(300);
/// A bootstrap server's response is used for this long. The ids change with a restart, which takes longer.
const IDS_FRESH_FOR: Duration = Duration::from_secs(1);
/// A decode engine pins blocks for this long: the default of NIXL's `decoder_kv_blocks_ttl`.
const PINNED_FOR: Duration = Duration::from_secs(480);

/// The ids by which `MooncakeConnector` knows the ranks of an engine, or why the ids are unknown.
pub(crate) type RankIds = Result<BTreeMap<u32, String>, String>;

/// The KV transfer state of an engine.
#[derive(Default)]
pub(crate) struct Transfers {
    /// When a prefill at each endpoint has last returned no blocks.
    missed: Mutex<HashMap<Endpoint, Instant>>,
    /// The last response of the engine's bootstrap server, with the arrival time.
    ids: tokio::sync::Mutex<Option<(Instant, RankIds)>>,
    lacks_ids: AtomicBool,
    uses_bootstrap: Mutex<Option<bool>>,
    /// When the engine last pinned the blocks of a response in the decode role.
    pinned: Mutex<Option<Instant>>,
    /// When the engine last told another host to fetch from a loopback address; `None` if it has named another since.
    named_loopback: Mutex<Option<Instant>>,
}

impl Transfers {
    /// A prefill has returned no blocks.
    pub(crate) fn miss(&self, endpoint: Endpoint) {
        self.missed.lock().insert(endpoint, Instant::now());
    }

    /// Whether that has happened recently.
    pub(crate) fn has_missed(&self, endpoint: Endpoint) -> bool {
        let missed = self.missed.lock();
        missed.get(&endpoint).is_some_and(|at| at.elapsed() < RETRY_AFTER)
    }

    /// A prefill has left blocks that were named through the bootstrap server, or else by the engine itself.
    pub(crate) fn set_uses_bootstrap(&self, uses: bool) {
        *self.uses_bootstrap.lock() = Some(uses);
    }

    /// Whether the engine's transfers need a bootstrap server; `None` before its first prefill.
    pub(crate) fn uses_bootstrap(&self) -> Option<bool> {
        *self.uses_bootstrap.lock()
    }

    /// A decode engine has kept the blocks of a response for the next turn's prefill.
    pub(crate) fn note_pinned_blocks(&self) {
        *self.pinned.lock() = Some(Instant::now());
    }

    /// Whether the engine may still have pinned blocks.
    pub(crate) fn pins_blocks(&self) -> bool {
        self.pinned.lock().is_some_and(|at| at.elapsed() < PINNED_FOR)
    }

    /// A prefill has told a decode engine on another host to fetch from a loopback address, or else from another.
    pub(crate) fn set_names_loopback(&self, names: bool) {
        *self.named_loopback.lock() = names.then(Instant::now);
    }

    /// Whether the engine has named a loopback address recently.
    pub(crate) fn names_loopback(&self) -> bool {
        let named = *self.named_loopback.lock();
        named.is_some_and(|at| at.elapsed() < FEATURE_FAILURES_REPORTED_FOR)
    }

    /// The id of a rank. Concurrent callers share one `query`.
    pub(crate) async fn id_of(&self, rank: u32, query: impl Future<Output = RankIds>) -> Result<String, String> {
        let mut last = self.ids.lock().await;
        let (_, ids) = match &mut *last {
            Some(fresh) if fresh.0.elapsed() < IDS_FRESH_FOR => fresh,
            outdated => {
                let ids = query.await;
                outdated.insert((Instant::now(), ids))
            }
        };
        self.lacks_ids.store(ids.is_err(), Ordering::Relaxed);
        let id = ids.as_ref().map_err(String::clone)?.get(&rank).cloned();
        id.ok_or_else(|| format!("it doesn't list rank {rank}"))
    }

    /// Whether the last query has failed.
    pub(crate) fn lacks_ids(&self) -> bool {
        self.lacks_ids.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn endpoint_without_transfers_is_tried_again() {
        let transfers = Transfers::default();
        transfers.miss(Endpoint::Messages);
        assert!(transfers.has_missed(Endpoint::Messages) && !transfers.has_missed(Endpoint::Responses));
        tokio::time::advance(RETRY_AFTER).await;
        assert!(!transfers.has_missed(Endpoint::Messages));
    }

    #[tokio::test(start_paused = true)]
    async fn ids_and_failures_are_kept_only_for_a_moment() {
        let transfers = Transfers::default();
        let id = async |answer: Result<&str, &str>| {
            let ids = answer.map(|id| [(0, id.to_owned())].into()).map_err(str::to_owned);
            (transfers.id_of(0, async { ids }).await.ok(), transfers.lacks_ids())
        };
        for (answer, expected) in [(Ok("a"), Some("a")), (Err("refused"), None), (Ok("b"), Some("b"))] {
            let expected = (expected.map(str::to_owned), expected.is_none());
            assert_eq!(id(answer).await, expected);
            assert_eq!(id(Ok("unread")).await, expected);
            tokio::time::advance(IDS_FRESH_FOR).await;
        }
    }
}
