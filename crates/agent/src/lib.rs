//! Agent: reads the KV events and the load of its host's engines and reports both to the index.
//!
//! The engines are configured or found in Kubernetes (`discovery::kubernetes`, `pod_engines`, `deletion_cost`). One
//! task per engine (`engine`) discovers the settings (`discovery`) and the URL for routers (`advertise`), and polls the
//! load. `cairn-facts` reads the engine's responses. `inspection` reads the same for `cairn doctor`, and `observer` for
//! `cairn survey`. One task per engine rank (`source`) receives the rank's events (`events`), decodes them (`wire`),
//! feeds the ingest core and executes the effects that the core returns. One task per store (`store`) follows the
//! store's KV chunks, and one thread per directory (`directory`) its files. One task (`uplink`) keeps a stream to an index node. All queues between the tasks are bounded.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod access;
mod advertise;
mod checkpoint;
mod clock;
mod config;
mod deletion_cost;
mod directory;
mod discovery;
mod engine;
mod engine_http;
mod events;
mod identity;
pub mod inspection;
mod load_sync;
mod metrics;
mod nodes;
pub mod observer;
mod pod_engines;
mod running;
mod source;
mod status;
mod store;
mod uplink;
pub mod wire;
pub mod zmtp;

pub use config::{
    Config, ConfigError, DirectoryConfig, EngineConfig, EngineTypeConfig, EventsAt, EventsConfig, Identity,
    KubernetesConfig, Limits, MetricsConfig, Poll, RoleConfig, StoreConfig, StoreReach,
};
pub use directory::{SALTED_STORE, Trouble as DirectoryTrouble, UNKNOWN_REVISION};
pub use engine_http::EngineHttpError;
pub use running::{Running, StartError, check, start};
pub use status::{DirectoryStatus, EngineStatus, SourceStatus, StorePoolStatus, StoreStatus, UnsafeClients};
pub use store::read_unsafe_clients;

/// Private parsers, for the property tests and the fuzz targets.
#[doc(hidden)]
pub mod testing {
    pub use crate::directory::names as file_names;
    pub use crate::discovery::kubernetes::engines_of_watch;
    pub use crate::store::key::{StoreKey, parse as parse_store_key};
    pub use cairn_net::redis::{Value as RespValue, decode as decode_resp};
}
