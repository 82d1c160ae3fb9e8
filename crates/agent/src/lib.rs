//! Agent: reads the KV events and the load of its host's engines and reports both to the index.
//!
//! The engines are configured or found in Kubernetes. `cairn-facts` reads their responses. All queues between the tasks are bounded.
//!
//! Each module imports only from the modules above it in this table.
//!
//! | Module | Job |
//! |---|---|
//! | `clock` | the monotonic clock, and delays between attempts |
//! | `access` | files with tokens and certificates |
//! | `zmtp` | ZeroMQ's transport protocol |
//! | `wire` | decodes KV events |
//! | `config` | the settings |
//! | `identity` | the data directory, and the names of agent and sources |
//! | `checkpoint` | a source's state on disk |
//! | `metrics` | the agent's metrics |
//! | `status` | the agent's status |
//! | `model_pools` | the pools of the agent's engines |
//! | `nodes` | the index nodes |
//! | `uplink` | the task that keeps a stream to an index node |
//! | `load_sync` | sends load reports |
//! | `advertise` | the URL at which routers reach an engine |
//! | `engine_context` | what tasks know about their agent |
//! | `engine_http` | the HTTP client for engines |
//! | `events` | an engine's event sockets |
//! | `discovery` | finds an engine's settings, and the engines in Kubernetes |
//! | `source` | one task per rank: feeds its events to the ingest core, and executes the core's effects |
//! | `store` | one task per store: follows its KV chunks |
//! | `directory` | one thread per directory: follows and sweeps its files |
//! | `engine` | one task per engine: runs its discovery and its sources, and polls its load |
//! | `inspection` | reads an engine for `cairn doctor` |
//! | `observer` | reads engines for `cairn survey` |
//! | `deletion_cost` | tells Kubernetes which Pod to remove first |
//! | `pod_engines` | starts and stops the tasks of Pods' engines |
//! | `running` | starts and stops an agent |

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
mod engine_context;
mod engine_http;
mod events;
mod identity;
pub mod inspection;
mod load_sync;
mod metrics;
mod model_pools;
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
