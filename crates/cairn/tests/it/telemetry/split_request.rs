//! A disaggregated request in a real Jaeger.

use std::collections::HashMap;

use cairn_testkit::eventually_blocking;
use serde_json::json;

use crate::support::jaeger::{Jaeger, Span};
use crate::support::{agent, explain, post, prose, roles};
use crate::telemetry::chat;

const CALLER: &str = "00f067aa0ba902b7";

#[test]
#[ignore = "needs JAEGER_BIN"]
fn jaeger_returns_one_trace_for_a_split_request_with_a_retry_needs_jaeger() {
    let jaeger = Jaeger::start();
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let telemetry = format!("[telemetry]\notlp_endpoint = \"{}\"\n", jaeger.otlp);
    let more = format!("[timing]\nspeed = 5.0\n[transfer]\nenabled = true\nlisten = \"127.0.0.1:0\"\n{telemetry}");
    let engines = ["prefill-1", "prefill-2", "decode"].map(|name| roles::engine(at, name, &more));
    let listed = [
        (engines[0].1.as_str(), "prefill"),
        (engines[1].1.as_str(), "prefill"),
        (engines[2].1.as_str(), "decode"),
    ];
    let (_roles, index) = roles::index(at, &listed, &telemetry);
    let (_router, router) = roles::router(at, 3, &format!("index = [\"http://{index}\"]\n{telemetry}"));
    // With the prompt cached on the prefill engines, a transfer costs less than a prefill on the decode engine.
    let request = chat(&prose(78, 3_000), false);
    for (_, url) in &engines[..2] {
        assert_eq!(post(&format!("{url}/v1/chat/completions"), &request).0, 200);
    }

    let chosen = eventually_blocking("the router prefers disaggregation", || {
        let decision = explain(&router, &request);
        let candidates = decision["candidates"].as_array()?;
        let warm = candidates
            .iter()
            .filter(|candidate| candidate["gpu_tokens"].as_u64() > Some(1_000));
        (!decision["decode"].is_null() && warm.count() == 2).then(|| decision["chosen"].as_str().unwrap().to_owned())
    });
    // The first prefill engine refuses the request.
    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    let chosen = chosen.split('#').next().unwrap().to_owned();
    assert_eq!(
        post(&format!("{chosen}/sim/unavailable"), &json!({"requests": null})).0,
        200
    );
    let response = agent()
        .post(format!("{router}/v1/chat/completions"))
        .header("traceparent", format!("00-{trace}-{CALLER}-01"))
        .send_json(&request)
        .unwrap();
    assert_eq!(response.status(), 200);

    // Router and engines send spans at different times, so some can arrive before their parents.
    let spans = eventually_blocking("Jaeger has the whole trace", || {
        let spans = jaeger.traces(&format!("/traces/{trace}")).pop()?;
        let count = |name: &str| spans.iter().filter(|span| span.name == name).count();
        let mut calls = spans.iter().filter(|span| span.name == "engine.request");
        let have_parents = calls.all(|call| spans.iter().any(|span| span.id == call.parent));
        let of_router = ["router.request", "prefill", "decode"].map(count);
        let complete = of_router == [1, 2, 1] && count("engine.request") >= 2 && have_parents;
        complete.then_some(spans)
    });
    let named = |name: &str| -> Vec<&Span> { spans.iter().filter(|span| span.name == name).collect() };
    let kind = |span: &Span| span.tags["span.kind"].as_str().unwrap().to_owned();
    let root = named("router.request")[0];
    assert_eq!((root.parent.as_str(), kind(root).as_str()), (CALLER, "server"));
    assert_eq!(root.tags["cairn.retry_reasons"], "back_pressure", "{root:?}");
    assert_eq!(root.tags["cairn.notable"], "overflowed", "{root:?}");
    let prefills = named("prefill");
    assert_eq!(prefills.len(), 2, "{spans:#?}");
    let failed = prefills
        .iter()
        .filter(|span| span.tags.get("error") == Some(&json!(true)));
    assert_eq!(failed.count(), 1, "{prefills:?}");
    for span in prefills.iter().chain(&named("decode")) {
        assert_eq!((&span.parent, kind(span).as_str()), (&root.id, "client"), "{span:?}");
    }
    let calls: HashMap<&str, &Span> = spans.iter().map(|span| (span.id.as_str(), span)).collect();
    for span in named("engine.request") {
        let caller = calls[span.parent.as_str()];
        assert!(
            ["prefill", "decode"].contains(&caller.name.as_str()),
            "{span:?} below {caller:?}"
        );
        assert_eq!((span.service.as_str(), kind(span).as_str()), ("cairn-engine", "server"));
    }
}
