//! The settings that change while a router runs: its tenants, pools and queue.
//!
//! They have one source. `files` reads the router's own files, and the module `following` the cluster's `document`. Both call
//! [`Live::put`]. All other code reads these sections from here, because [`Live::host`] lacks them.

mod departure;
mod digests;
pub mod document;
pub(crate) mod files;
mod mark;

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::{ArcSwap, Guard};
use cairn_index::Stamp;
use cairn_telemetry::ConfigWarning;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::access::rule::Listed;
use crate::access::tenants::{Tenant, Tenants};
use crate::config::{Config, Follow, PoolConfig, QueueConfig};
use crate::pages::configuration::Digests;
use departure::Departure;
use document::Fingerprints;
use mark::Mark;

/// Each alias, with the name of its `[[pool]]` section.
pub(crate) type AliasMap = BTreeMap<String, String>;
/// The priorities of a gateway's objectives, by name.
pub(crate) type Objectives = BTreeMap<String, i32>;

/// Whether a router with these settings serves only tenants because it has had some.
#[must_use]
pub fn stays_closed(config: &Config) -> bool {
    Mark::new(config).keeps_closed()
}

/// The settings in force.
pub(crate) struct Live {
    /// The settings that need a restart; see [`Config::of_host`].
    pub host: Arc<Config>,
    pub tenants: Arc<Tenants>,
    pub mark: Mark,
    pub departure: Departure,
    /// How far the router has followed the cluster.
    pub progress: Mutex<Progress>,
    /// The version that the router keeps, and its keys, for an index that has lost that version.
    pub kept_keys: Mutex<(Stamp, Fingerprints)>,
    sections: ArcSwap<Sections>,
    /// Held during a change.
    inputs: Mutex<Inputs>,
    changed: Notify,
}

/// The pools and the queue.
#[derive(Clone, Default)]
pub(crate) struct Sections {
    /// Counts the changes, so that a request can tell whether its fleet has them.
    pub generation: u64,
    pub pools: Vec<PoolConfig>,
    pub aliases: AliasMap,
    pub queue: Arc<QueueConfig>,
    /// Replaces `queue` for the requests of gateways.
    pub gateway_queue: Arc<QueueConfig>,
    pub digests: Digests,
}

/// The next settings, as a source has read them.
pub(crate) struct Update {
    pub listed: Listed,
    pub tenants: Vec<Tenant>,
    pub pools: Vec<PoolConfig>,
    pub aliases: AliasMap,
    pub queue: QueueConfig,
}

/// The version of the cluster's configuration that a router serves with.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct Progress {
    /// Has the number 0 before the first version.
    pub stamp: Stamp,
    /// See [`document::Keys::revocations`].
    pub revocations: u64,
    /// The time of the version on disk while the router waits for the index to confirm it; else 0.
    pub withheld_at_ms: u64,
    /// A later version that the router can't use.
    pub refused: Option<Stamp>,
    /// Why not, or why the router can't keep its version on disk.
    pub problem: Option<String>,
}

#[derive(Default)]
struct Inputs {
    objectives: Objectives,
    warnings: Vec<ConfigWarning>,
}

impl Live {
    /// Has the pools and the queue of `config`, but no keys. A router that follows the cluster serves nobody yet.
    pub(crate) fn new(config: Config) -> Self {
        let live = Self {
            host: Arc::new(config.of_host()),
            tenants: Arc::default(),
            mark: Mark::new(&config),
            departure: Departure::new(&config.data_dir),
            progress: Mutex::default(),
            kept_keys: Mutex::default(),
            sections: ArcSwap::default(),
            inputs: Mutex::default(),
            changed: Notify::new(),
        };
        // The mark isn't written before the router has started.
        let _ = live.put(Update {
            listed: match config.follow {
                Follow::File if config.has_tenants() => Listed::Now,
                Follow::File => Listed::Never,
                Follow::Cluster => Listed::Unread,
            },
            tenants: Vec::new(),
            aliases: aliases_in(&config.pool),
            pools: config.pool,
            queue: config.queue,
        });
        live
    }

    /// The present pools and queue. Don't keep the result across an `await`.
    pub(crate) fn sections(&self) -> Guard<Arc<Sections>> {
        self.sections.load()
    }

    /// The present settings of the queue.
    pub(crate) fn queue(&self) -> Arc<QueueConfig> {
        Arc::clone(&self.sections().queue)
    }

    /// Puts settings into force for new requests. The fleet and the routing core follow after [`Live::changed`].
    ///
    /// # Errors
    /// The settings are in force, but the router can't record that it has tenants.
    pub(crate) fn put(&self, update: Update) -> Result<(), String> {
        let mut inputs = self.inputs.lock();
        let access = (self.tenants.access()).next(&self.host, update.listed, self.mark.keeps_closed());
        let marked = if access.has_had_tenants {
            self.mark.record()
        } else {
            Ok(())
        };

        let config = Config {
            pool: update.pools,
            queue: update.queue,
            ..Config::clone(&self.host)
        };
        let mut config = config.with_training_defaults();
        let warnings = config.correct_sections();
        replace_warnings(&inputs.warnings, &warnings);
        inputs.warnings = warnings;

        let sections = Sections {
            generation: self.sections().generation + 1,
            digests: Digests::of((access.clients, &update.tenants), &config, &update.aliases),
            gateway_queue: Arc::new(self.for_gateways(&config.queue, &inputs.objectives)),
            pools: config.pool,
            aliases: update.aliases,
            queue: Arc::new(config.queue),
        };
        self.sections.store(Arc::new(sections));
        self.tenants.set(access, update.tenants);
        self.changed.notify_one();
        marked
    }

    /// Makes the objectives of gateways priority classes.
    pub(crate) fn set_objectives(&self, objectives: Objectives) {
        let mut inputs = self.inputs.lock();
        let mut sections = Sections::clone(&self.sections());
        sections.gateway_queue = Arc::new(self.for_gateways(&sections.queue, &objectives));
        inputs.objectives = objectives;
        self.sections.store(Arc::new(sections));
        self.changed.notify_one();
    }

    /// Waits for a change. Only one task may wait.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Configured classes override objectives of the same name.
    fn for_gateways(&self, queue: &QueueConfig, objectives: &Objectives) -> QueueConfig {
        let max_wait_ms = self.host.picker.max_wait_ms;
        QueueConfig {
            classes: objectives.clone().into_iter().chain(queue.classes.clone()).collect(),
            // The gateway controls the headers.
            trust_headers: true,
            max_wait_ms: queue.max_wait_ms.min(max_wait_ms),
            max_silent_wait_ms: queue.max_silent_wait_ms.min(max_wait_ms),
            // The protocol has no way to send bytes to a client before the engine responds.
            keep_alive_without_stream: Some(false),
            ..queue.clone()
        }
    }
}

pub(crate) fn aliases_in(pools: &[PoolConfig]) -> AliasMap {
    let of_pool =
        |pool: &PoolConfig| Vec::from_iter(pool.aliases.iter().map(|alias| (alias.clone(), pool.name.clone())));
    pools.iter().flat_map(of_pool).collect()
}

/// Withdraws the warnings that were corrected, and reports the others.
fn replace_warnings(old: &[ConfigWarning], new: &[ConfigWarning]) {
    for corrected in old.iter().filter(|warning| !new.contains(warning)) {
        ConfigWarning::withdraw(&corrected.setting);
    }
    new.iter().cloned().for_each(ConfigWarning::report);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn picker_keeps_the_silent_limit_without_a_stream() {
        let mut config = Config::default();
        config.queue.keep_alive_without_stream = Some(true);
        let sections = Live::new(config).sections();
        assert!(sections.queue.keeps_json_alive());
        assert!(!sections.gateway_queue.keeps_json_alive());
    }
}
