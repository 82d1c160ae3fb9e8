//! The router: an HTTP proxy that sends each request to the inference engine with the best cache hit and load.
//!
//! A request passes these modules in order: `connection` and `serve` (HTTP), `request` (retries), `prepare` (tokens and block keys),
//! `routing_core` (the choice), `attempt` and `forward` or `split` (the engines), `observe` and `relay` (the response).
//! `journal` collects what the trace and the access log say about it.
//! `state` holds what all requests share. `operator` and `console` answer operators. The decision itself is made by
//! `cairn-routing` on data of `cairn-index`; this crate adds sockets, clocks and tasks.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod access;
mod body;
mod config;
mod error;
mod fleet;
mod front;
mod metrics;
mod operator;
mod pipeline;
mod proxy;
mod runtime;
mod start;
mod state;
#[doc(hidden)]
pub mod testing;
mod tokenize;

pub use config::{Config, ConfigError, EngineConfig, PoolConfig, TenantConfig};
pub use start::{Running, StartError, start};
