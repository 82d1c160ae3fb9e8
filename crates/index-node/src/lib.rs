//! Index node: replicates the index through Raft, and serves ingest, the feed, load reports and administration over
//! gRPC.
//!
//! Path of a batch: `service::ingest` receives the batch from an agent, or forwards the batch to the leader. `batcher`
//! groups batches into a log entry. `cairn_raft_store` commits and applies the entry, and `feed_log` keeps the entry
//! for `service::feed`. `leases` expires silent agents. `lmcache` serves LMCache's coordinator API. `load_sync` and
//! `load_relay` distribute load reports and reservations, which are not in the log.

mod addresses;
mod batcher;
mod bootstrap;
mod chronicle;
mod config;
mod disk_alarm;
mod feature_levels;
mod feed_log;
mod feed_snapshot;
mod history;
mod known_routers;
mod leadership;
mod leases;
mod lmcache;
mod load_relay;
mod load_sync;
mod metrics;
mod node;
mod peers;
mod recovery;
mod router_census;
mod running;
mod service;
mod starvation;

pub use config::{Config, ConfigError, InitialMember, KeySeed};
pub use known_routers::FILE as ROUTERS_FILE;
pub use running::{Running, StartError, recover, restore, start, start_on};

/// Private parsers, for the property tests and the fuzz targets.
#[doc(hidden)]
pub mod testing {
    pub use crate::lmcache::messages::{Events, Lookup, Registration, check_instance};
}
