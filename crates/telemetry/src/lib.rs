//! Logs, Prometheus metrics and OTLP traces of Cairn's processes.

#![cfg_attr(test, allow(clippy::unwrap_used))]

mod collector;
mod config;
pub mod config_text;
mod credential_metrics;
mod exporter;
mod init;
mod log_queue;
pub mod metrics;
mod ops;
pub mod propagation;
mod tail_sampling;

pub use cairn_net::ConfigWarning;
pub use config::{LogFormat, TelemetryConfig};
pub use credential_metrics::credential_metrics;
pub use init::{ACCESS_LOG, Guard, InitError, check, init};
pub use log_queue::{flush_log, write_stderr};
pub use metrics::RELEASE;
pub use metrics::SharedRegistry;
pub use opentelemetry::KeyValue;
pub use ops::{OpsGuard, OpsServer, OpsState, WITHOUT_ENGINES, serve_ops};
pub use propagation::TraceContext;
pub use tail_sampling::NOTABLE;
