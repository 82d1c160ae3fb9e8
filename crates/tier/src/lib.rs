//! A CPU-memory block store for one host, used by engines through the protocol of Redis.
//!
//! `session` handles a client's connection, `resp` is the protocol. `tier` has the commands on keys: values are in a
//! `partition`, whose `Retention` decides which values to keep and whose `leases` protect the values that a client is
//! about to read. `siblings` gets missing values from other hosts. `lmcache` recognises LMCache's keys and native
//! client.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod config;
mod events;
mod filter;
mod host_memory;
mod leases;
mod lmcache;
mod memory;
mod metrics;
mod partition;
mod pattern;
pub mod resp;
mod running;
mod session;
mod siblings;
mod store;
mod tier;
mod users;
mod wire;

pub use config::{Config, ConfigError, MetricsConfig, UserConfig};
pub use running::{Running, StartError, check, start};
