//! A simulated vLLM-compatible inference engine, based on the engine model of `cairn-fleet`.
//!
//! One process simulates one engine, with OpenAI endpoints, load and cache metrics, KV events over ZMQ in the format of
//! a selectable engine version, prefill/decode transfers and fault injection. [`cairn_fleet::engine_model`] provides
//! cache and timing; this crate runs that model in real time.

#![cfg_attr(test, allow(clippy::unwrap_used, missing_docs))]

mod api;
mod config;
mod directory;
mod engine;
pub mod events;
mod histogram;
mod http;
mod rank;
mod running;
mod server;
mod text_generator;
mod transfer;

pub use api::converted::Converter;
pub use config::{
    ADAPTERS_MAX, AdapterConfig, CacheConfig, Config, ConfigError, EventsConfig, RANKS_MAX, ResponsesConfig,
    SchedulerConfig, TimingConfig, TransferConfig,
};
pub use running::{EventEndpoints, Running, StartError, check, start, start_with};
