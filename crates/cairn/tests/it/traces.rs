//! Distributed traces: from a client's `traceparent` through router and engine, and from an agent's batch to the Raft apply.

use cairn_testkit::eventually_blocking;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use serde_json::Value;

use crate::support::{Cluster, agent, chat, prose};
use cairn_testkit::otlp::{Received, Receiver};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
const CALLER: &str = "00f067aa0ba902b7";

fn send(cluster: &Cluster, traceparent: Option<&str>, body: &Value) {
    let mut request = agent().post(format!("{}/v1/chat/completions", cluster.router(0)));
    if let Some(value) = traceparent {
        request = request.header("traceparent", value);
    }
    assert_eq!(request.send_json(body).unwrap().status(), 200);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn request_spans_join_the_callers_trace() {
    let receiver = Receiver::start();
    let cluster = Cluster::up(&["--otlp", &receiver.endpoint, "--engines", "sim:2"]);
    let secret = "canary-5f1d-prompt";
    send(
        &cluster,
        Some(&format!("00-{TRACE}-{CALLER}-01")),
        &chat(&format!("{secret} {}", prose(3, 400)), "hello", false),
    );
    let wanted = ["router.request", "tokenize", "overlap", "select_worker", "forward"];
    let spans = eventually_blocking("the request's spans arrive", || {
        let spans = receiver.spans(Some(TRACE));
        let has = |name: &str| spans.iter().any(|s| s.span.name == name);
        (wanted.iter().all(|name| has(name)) && spans.iter().any(|s| s.service == "cairn-engine")).then_some(spans)
    });
    let one = |name: &str| -> &Received {
        let found: Vec<&Received> = spans.iter().filter(|s| s.span.name == name).collect();
        assert_eq!(found.len(), 1, "{name}: {found:?}");
        found[0]
    };
    let root = one("router.request");
    assert_eq!(root.parent(), CALLER);
    assert_eq!(root.span.kind, SpanKind::Server as i32);
    for (key, expected) in [
        ("pool", "cairn-demo"),
        ("endpoint", "chat"),
        ("http.request.method", "POST"),
        ("http.response.status_code", "200"),
        ("url.path", "/v1/chat/completions"),
        ("server.address", "127.0.0.1"),
        ("gen_ai.operation.name", "chat"),
        ("gen_ai.request.model", "cairn-demo"),
        ("gen_ai.usage.output_tokens", "8"),
        ("cairn.retries", "0"),
    ] {
        assert_eq!(root.attribute(key).as_deref(), Some(expected), "{key}: {root:?}");
    }
    assert_eq!(one("forward").span.kind, SpanKind::Client as i32);
    for span in spans.iter().filter(|span| span.service == "cairn-router") {
        let events = span.span.events.iter().flat_map(|event| &event.attributes);
        let noise = span
            .span
            .attributes
            .iter()
            .chain(events)
            .find(|a| a.key == "target" || a.key == "level");
        assert_eq!(noise, None, "{span:?}");
    }
    let forward = one("forward").id();
    let engine = spans.iter().find(|s| s.service == "cairn-engine").unwrap();
    assert_eq!(
        engine.parent(),
        forward,
        "the engine's span is not a child of the router's"
    );
    let candidates = &one("select_worker").span.events;
    assert!(
        candidates.len() >= 2,
        "candidates must be recorded as events: {candidates:?}"
    );
    let everything = format!("{:?}", receiver.spans(None));
    assert!(!everything.contains(secret), "a trace contains prompt text");
    cluster.stop();
}

#[test]
fn unsampled_trace_is_kept_out_and_malformed_one_replaced() {
    let receiver = Receiver::start();
    let cluster = Cluster::small(&["--otlp", &receiver.endpoint, "--engines", "sim:1"]);
    let unsampled = "4bf92f3577b34da6a3ce929d0e0e4737";
    send(
        &cluster,
        Some(&format!("00-{unsampled}-{CALLER}-00")),
        &chat("unsampled", "one", false),
    );
    send(&cluster, Some("00-nonsense"), &chat("malformed", "two", false));
    let roots = eventually_blocking("the trace of the malformed request arrives", || {
        let all = receiver.spans(None);
        let roots: Vec<Received> = all.into_iter().filter(|s| s.span.name == "router.request").collect();
        (!roots.is_empty()).then_some(roots)
    });
    assert_eq!(roots.len(), 1);
    assert_eq!(roots[0].parent(), "");
    assert!(
        receiver.spans(Some(unsampled)).is_empty(),
        "the caller disabled sampling"
    );
    cluster.stop();
}

#[test]
fn raft_apply_spans_link_to_agent_batches() {
    let receiver = Receiver::start();
    let cluster = Cluster::small(&["--otlp", &receiver.endpoint, "--engines", "sim:1"]);
    send(&cluster, None, &chat(&prose(9, 800), "one", false));
    let (batch, apply) = eventually_blocking("a batch span and its apply span arrive", || {
        let all = receiver.spans(None);
        let batches: Vec<&Received> = all.iter().filter(|s| s.span.name == "ingest.batch").collect();
        let apply = all
            .iter()
            .find(|s| s.span.name == "raft.apply" && linked(s, &batches).is_some())?;
        Some((linked(apply, &batches)?.clone(), apply.clone()))
    });
    assert_eq!(batch.service, "cairn-agent");
    assert_eq!(apply.service, "cairn-index");
    cluster.stop();
}

/// The batch span that `apply` links to or is a child of.
fn linked<'a>(apply: &Received, batches: &[&'a Received]) -> Option<&'a Received> {
    batches.iter().copied().find(|b| {
        apply.parent() == b.id()
            || apply
                .span
                .links
                .iter()
                .any(|l| l.span_id == b.span.span_id && l.trace_id == b.span.trace_id)
    })
}
