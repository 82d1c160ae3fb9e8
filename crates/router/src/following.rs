//! The source `cluster`: takes each version of the cluster's configuration from the view.
//!
//! The router serves nobody until it has a version, and never returns to an older one (INV-19). A version that it can't use still
//! revokes keys. So does one that may lack revocations: that of a node that catches up, or of a backup. After an orderly stop, the
//! router needs the index before it admits a tenant (INV-20).

mod kept;

use std::sync::Arc;
use std::time::Duration;

use cairn_index::{Sealed, Stamp};

use crate::access::rule::{Clients, Listed};
use crate::config::PoolConfig;
use crate::live::document::{Keys, Settings};
use crate::live::{Live, Progress, Update, aliases_in};
use crate::model_files::hub::Hub;
use crate::operator::{Operator, findings};
pub(crate) use kept::Kept;

/// How long a router that hasn't left the cluster waits for the index, before it serves with the version on its disk.
const INDEX_WAIT: Duration = Duration::from_secs(3);
/// Time after which a refused version is tried again. An operator may have copied the tokenizer meanwhile.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of revoked keys, and of valid ones, that a router tells a restored index about. They take 160 KB of its notes.
const REPORTED_KEYS_MAX: usize = 10_000;

/// The present version in the view.
struct Offer {
    cluster: String,
    stamp: Stamp,
    settings: Sealed,
    keys: Sealed,
    /// Whether it is known to have all revocations since before the router's start.
    is_certain: bool,
}

struct Follower {
    operator: Arc<Operator>,
    live: Arc<Live>,
    hub: Arc<Hub>,
    kept: Option<Arc<Kept>>,
    /// Whether the view had all revocations when the follower last looked for an offer.
    is_informed: bool,
}

/// Follows the cluster for as long as the router runs. `kept` is the version of its previous run.
pub(crate) async fn run(operator: Arc<Operator>, kept: Option<Kept>) {
    let view = Arc::clone(operator.cluster.view());
    let mut follower = Follower {
        live: Arc::clone(&operator.cluster.live),
        hub: Arc::new(Hub::new(&operator.config, |name| std::env::var(name).ok())),
        kept: kept.map(Arc::new),
        is_informed: false,
        operator: Arc::clone(&operator),
    };
    follower.note_keys();
    let is_current = async {
        while !view.has_caught_up() {
            view.configuration_changed().await;
        }
    };
    let _ = tokio::time::timeout(INDEX_WAIT, is_current).await;

    loop {
        follower.is_informed = follower.view_has_all_revocations();
        if let Some(offer) = follower.offer() {
            follower.take(offer).await;
        } else {
            follower.serve_kept().await;
        }
        // A later version may have arrived meanwhile.
        let refused = follower.live.progress.lock().refused;
        if follower
            .offer()
            .is_none_or(|offer| !offer.is_certain || Some(offer.stamp) == refused)
        {
            let _ = tokio::time::timeout(RETRY_INTERVAL, view.configuration_changed()).await;
        }
    }
}

impl Follower {
    /// The version to take next.
    fn offer(&self) -> Option<Offer> {
        let view = self.operator.cluster.view();
        let index = view.index();
        let registry = index.registry();
        let (version, keys) = registry.configurations.present()?;
        let own = self.kept.as_ref().filter(|kept| kept.cluster == registry.cluster);
        let is_certain = view.has_caught_up() && !registry.history.is_restored();
        let is_next = own.map_or(is_certain, |kept| version.stamp.supersedes(kept.stamp()));
        is_next.then(|| Offer {
            is_certain,
            cluster: registry.cluster.clone(),
            stamp: version.stamp,
            settings: version.settings.clone(),
            keys: keys.clone(),
        })
    }

    /// Whether the view is known to have the kept version or a later one, with all revocations since before the router's start.
    fn view_has_all_revocations(&self) -> bool {
        let view = self.operator.cluster.view();
        let index = view.index();
        let registry = index.registry();
        let own = self.kept.as_ref().filter(|kept| kept.cluster == registry.cluster);
        let present = registry.configurations.present();
        view.has_caught_up()
            && !registry.history.is_restored()
            && present.is_some_and(|(version, _)| own.is_none_or(|own| !own.stamp().supersedes(version.stamp)))
    }

    async fn take(&mut self, offer: Offer) {
        let (stamp, is_certain) = (offer.stamp, offer.is_certain);
        self.is_informed |= is_certain;
        let decode = move || {
            (
                Settings::decode(offer.settings.bytes()),
                Keys::decode(offer.keys.bytes()),
            )
        };
        let (settings, keys) = blocking(decode).await;
        if !is_certain {
            return self.revoke(keys.ok()).await;
        }
        let next = keys
            .clone()
            .and_then(|keys| Kept::new(offer.cluster, stamp, settings?, keys));
        let next = next.and_then(|next| self.live.host.check_further_pools(&next.config.pool).map(|()| next));

        let unloaded = next
            .as_ref()
            .map_or_else(|_| Vec::new(), |next| self.unloaded(&next.config.pool));
        if next.is_err() || !unloaded.is_empty() {
            self.revoke(keys.ok()).await;
        }
        let checked = tokio::select! {
            checked = self.operator.preparer.tokenizers.check(&unloaded, &self.hub) => checked,
            // A download must not hold up the next revocation.
            () = self.replaced(stamp) => return,
        };

        match checked.and(next) {
            Ok(next) => {
                tracing::info!(
                    version = stamp.number,
                    "taking a version of the cluster's configuration"
                );
                self.keep(next).await;
            }
            Err(problem) => self.refuse(stamp, problem),
        }
    }

    /// Waits until the view has another version.
    async fn replaced(&self, stamp: Stamp) {
        while self.offer().is_none_or(|offer| offer.stamp == stamp) {
            self.operator.cluster.view().configuration_changed().await;
        }
    }

    /// The sections with a tokenizer that this host hasn't loaded in that way.
    fn unloaded(&self, pools: &[PoolConfig]) -> Vec<PoolConfig> {
        let known = self.kept.iter().flat_map(|kept| &kept.config.pool);
        let is_new =
            |pool: &&PoolConfig| !pool.tokenizer.is_empty() && !known.clone().any(|old| old.tokenizes_like(pool));
        pools.iter().filter(is_new).cloned().collect()
    }

    /// Stays at the kept version, without the keys that a later one lacks.
    async fn revoke(&mut self, later: Option<Keys>) {
        let Some(kept) = &self.kept else { return };
        let mut rest = Kept::clone(kept);
        later.inspect(|later| rest.keys.revoke_by(later));
        if rest.keys == kept.keys {
            self.serve_kept().await;
        } else {
            self.keep(rest).await;
        }
    }

    fn refuse(&self, stamp: Stamp, problem: String) {
        let mut progress = self.live.progress.lock();
        if progress.refused != Some(stamp) {
            tracing::error!(
                version = stamp.number,
                problem,
                "can't use a version of the cluster's configuration"
            );
        }
        progress.refused = Some(stamp);
        progress.problem = Some(problem);
        drop(progress);
        self.report();
    }

    /// Saves a version first, so that a crash can't return the router to an older one.
    async fn keep(&mut self, next: Kept) {
        let (next, host) = (Arc::new(next), Arc::clone(&self.live.host));
        self.kept = Some(Arc::clone(&next));
        self.note_keys();
        let saved = blocking(move || next.save(&host.data_dir)).await;
        if let Err(problem) = &saved {
            tracing::error!(problem, "can't keep the cluster's configuration for a restart");
        }
        self.serve(saved.err()).await;
    }

    /// Starts to serve with the version of the previous run.
    async fn serve_kept(&self) {
        if self.live.tenants.clients() == Clients::Unknown {
            self.serve(None).await;
        }
    }

    async fn serve(&self, problem: Option<String>) {
        let Some(kept) = self.kept.clone() else { return };
        if self.live.tenants.clients() == Clients::Unknown && self.may_have_missed_revocations(&kept) {
            // An index that has lost this version must learn of it.
            self.live.progress.lock().withheld_at_ms = kept.stamp().at_ms;
            return self.report();
        }
        let (live, stamp) = (Arc::clone(&self.live), kept.stamp());
        if self.is_informed {
            live.departure.rejoin();
        }
        let (marked, revocations) = blocking(move || (put(&live, &kept), kept.keys.revocations())).await;
        self.operator.cluster.rebuilt().await;
        *self.live.progress.lock() = Progress {
            stamp,
            revocations,
            withheld_at_ms: 0,
            refused: None,
            problem: problem.or(marked.err()),
        };
        self.report();
    }

    /// Whether `cairn apply` may have succeeded without this router, in a way that the view doesn't show.
    fn may_have_missed_revocations(&self, kept: &Kept) -> bool {
        let is_restored = self.operator.cluster.view().index().registry().history.is_restored();
        is_restored || (!self.is_informed && kept.keys.had_tenants && self.live.departure.is_recorded())
    }

    fn note_keys(&self) {
        if let Some(kept) = &self.kept {
            *self.live.kept_keys.lock() = (kept.stamp(), kept.keys.some_fingerprints(REPORTED_KEYS_MAX));
        }
    }

    fn report(&self) {
        self.operator.load_sync.send_notes(findings::notes(&self.operator));
    }
}

/// Puts a version into force, like [`Live::put`].
fn put(live: &Live, kept: &Kept) -> Result<(), String> {
    let config = &kept.config;
    live.put(Update {
        listed: match (config.tenant.is_empty(), kept.keys.had_tenants) {
            (false, _) => Listed::Now,
            (true, true) => Listed::Earlier,
            (true, false) => Listed::Never,
        },
        tenants: kept.keys.tenants_of(&config.tenant),
        pools: [&live.host.pool[..], &config.pool].concat(),
        aliases: aliases_in(&config.pool),
        queue: config.queue.clone(),
    })
}

/// Thousands of tenants take too long for the threads that also read the feed.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => std::future::pending().await,
    }
}
