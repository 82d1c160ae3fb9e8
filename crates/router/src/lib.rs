//! The router: an HTTP proxy that sends each request to the inference engine with the best cache hit and load.
//!
//! `front` receives a request, `pipeline` decides about it stage by stage, and `proxy` carries it to engines and back.
//! `picker` leads the requests of a gateway through the same pipeline, and leaves the carrying to the gateway.
//! `fleet` knows the engines, `tokenize` their token ids, and `operator` answers operators. `assemble` gives each part what it
//! needs. The rules themselves are those of `cairn-routing`, on data of `cairn-index`; this crate adds sockets, clocks and tasks.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod access;
mod assemble;
mod body;
mod config;
mod driver;
mod error;
mod fleet;
mod front;
mod metrics;
mod operator;
mod picker;
mod pipeline;
mod proxy;
pub mod record;
mod runtime;
mod start;
#[doc(hidden)]
pub mod testing;
mod tokenize;
pub mod trial;

pub use config::{
    Config, ConfigError, EngineConfig, PASS_THROUGH, PickerConfig, PickerTls, PoolConfig, QueueConfig, TenantConfig,
    TrainingConfig,
};
pub use start::{Running, StartError, check, start};
