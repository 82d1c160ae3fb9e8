//! Trace spans of batches, as received by an OpenTelemetry collector.

use cairn_testkit::engine::Options;
use cairn_testkit::eventually;
use cairn_testkit::otlp::Receiver;

use crate::followed;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sampled_batch_carries_its_trace_id() {
    let collector = Receiver::start();
    let telemetry = cairn_telemetry::TelemetryConfig {
        otlp_endpoint: collector.endpoint.clone(),
        log: "error".into(),
        ..cairn_telemetry::TelemetryConfig::default()
    };
    let guard = cairn_telemetry::init("cairn-agent", "test", &telemetry).unwrap();
    let (index, _engine, _dir, _agent) = followed(Options::default(), 2).await;
    let batches = index.world.lock().batches.clone();
    let parent = batches.into_iter().map(|(_, parent)| parent).find(|p| !p.is_empty());
    let parent = parent.expect("the first batch must be sampled");
    let trace = parent.split('-').nth(1).unwrap().to_owned();
    guard.flush();
    let batch = eventually("the span of the batch", async || {
        let mut spans = collector.spans(Some(&trace)).into_iter();
        spans.find(|received| received.span.name == "ingest.batch")
    })
    .await;
    for key in ["source", "seq", "ops", "outcome"] {
        assert!(batch.attribute(key).is_some(), "{key} in {batch:?}");
    }
}
