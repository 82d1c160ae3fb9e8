//! The router: an HTTP proxy that sends each request to the inference engine with the best cache hit and load.
//!
//! The rules are those of `cairn-routing`, on data of `cairn-index`. This crate adds sockets, clocks and tasks.
//!
//! Each module imports only from the modules above it in this table.
//!
//! | Module | Job |
//! |---|---|
//! | `runtime` | I/O threads and timers |
//! | `config` | the settings |
//! | `record` | the messages of `cairn record` |
//! | `trial` | the messages of `cairn trial` |
//! | `pages` | the JSON that the other commands read |
//! | `api` | what the router knows about each API and path |
//! | `body` | reads and edits the bodies of requests |
//! | `metrics` | counters, and their history |
//! | `error` | error responses |
//! | `headers` | which headers are forwarded |
//! | `output` | reads responses |
//! | `upstream` | the HTTP client for engines |
//! | `access` | tenants, operators and the engines' keys |
//! | `model_files` | finds and downloads the files of a model |
//! | `live` | the tenants, pools and queue in force |
//! | `fleet` | engines, pools, other routers and the routing core |
//! | `tokenize` | the token ids of prompts |
//! | `pipeline` | decides about a request, stage by stage |
//! | `proxy` | carries requests to engines or to another router, and responses back |
//! | `registry` | rebuilds the fleet when the index or an engine changes |
//! | `operator` | status, findings, console and the other operator paths |
//! | `following` | takes the versions of the cluster's configuration |
//! | `driver` | polls the routing core |
//! | `front` | the clients' port |
//! | `picker` | the gateways' port |
//! | `assemble` | connects the parts |
//! | `start` | starts and stops a router |
//! | `testing` | private parsers, for tests and fuzzers |

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod access;
mod api;
mod assemble;
mod body;
mod config;
mod driver;
mod error;
mod fleet;
mod following;
mod front;
mod headers;
mod live;
mod metrics;
mod model_files;
mod operator;
mod output;
pub mod pages;
mod picker;
mod pipeline;
mod proxy;
pub mod record;
mod registry;
mod runtime;
mod start;
#[doc(hidden)]
pub mod testing;
mod tokenize;
pub mod trial;
mod upstream;

pub use config::{
    Config, ConfigError, EngineConfig, Follow, IgnoredSalt, PASS_THROUGH, PickerConfig, PickerTls, PoolConfig,
    QueueConfig, SAVED_FILE, TenantConfig, TrainingConfig, finding_of, key_entry,
};
pub use live::files::listed_tenants;
pub use live::{document, stays_closed};
pub use start::{Running, StartError, check, check_settings, start};
pub use tokenize::conversion::for_engines::chat_completion_of;
