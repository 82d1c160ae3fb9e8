//! The `[telemetry]` section of every role's configuration.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Format of log lines.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// Log and trace settings.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TelemetryConfig {
    /// OTLP endpoint for traces, such as `http://127.0.0.1:4317`, also with https. Empty: that of
    /// `OTEL_EXPORTER_OTLP_ENDPOINT`; without either, traces aren't exported.
    pub otlp_endpoint: String,
    /// `grpc` or `http/protobuf`. Empty: that of `OTEL_EXPORTER_OTLP_PROTOCOL`, else gRPC for port 4317, and HTTP for port 4318,
    /// a URL with a path, or a URL in a variable. Other endpoints get gRPC.
    pub otlp_protocol: String,
    /// Fraction of new traces that are sampled, from 0 to 1. A request with a `traceparent` header keeps its sampling
    /// flag. At 1, `OTEL_TRACES_SAMPLER` applies if it is set.
    pub sample_ratio: f64,
    /// Whether routers also export the traces of slow, failed, overflowed and mispredicted requests that weren't sampled. Costs
    /// CPU time for every request.
    pub tail_sampling: bool,
    /// Log filter: `error`, `warn`, `info`, `debug` or `trace`, optionally per module (`info,cairn_router=debug`).
    pub log: String,
    /// Format of log lines: `text` or `json`. Logs are written to standard error.
    #[schemars(with = "String")]
    pub log_format: LogFormat,
}

impl Default for TelemetryConfig {
    fn default() -> Self {
        Self {
            otlp_endpoint: String::new(),
            otlp_protocol: String::new(),
            sample_ratio: 1.0,
            tail_sampling: true,
            log: "info".into(),
            log_format: LogFormat::Text,
        }
    }
}
