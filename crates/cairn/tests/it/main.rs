//! The integration tests of the crate, in one program.
#![allow(clippy::unwrap_used, missing_docs)]

mod backup;
mod bench_cluster;
mod bench_live;
mod config_warnings;
mod credentials;
mod engine_load;
mod engines;
mod faults;
mod invalid_input;
mod late_agent;
mod monitoring;
mod multi_host;
mod operators;
mod quick_start;
mod release_4ebd320;
mod replay_compat;
mod replay_logs;
mod settings;
mod store_checks;
mod stores;
mod support;
mod telemetry;
mod tier;
mod traces;
mod version;
