//! A process without a collector.

use cairn_telemetry::{TelemetryConfig, init};

#[test]
fn spans_and_their_events_cost_nothing_and_log_lines_remain() {
    let _guard = init("test", "1", &TelemetryConfig::default()).unwrap();
    assert!(tracing::info_span!(target: "cairn_router", "request").is_disabled());
    assert!(!tracing::enabled!(target: "cairn::trace", tracing::Level::INFO));
    assert!(tracing::event_enabled!(target: "cairn_router", tracing::Level::INFO));
}
