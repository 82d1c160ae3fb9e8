//! The trace, the explanation and the report of a peer fetch name its peer.

use cairn_index::{Command, Role};
use cairn_testkit::engine::Engine;
use cairn_testkit::index::Index;
use cairn_testkit::otlp::Receiver;
use cairn_testkit::{assert_contains, eventually_blocking};
use serde_json::json;

use crate::support::{agent, get_json, roles, run};

#[test]
fn peer_is_in_trace_explanation_and_report() {
    let (folder, receiver) = (tempfile::tempdir().unwrap(), Receiver::start());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (index, [source, reader]) = runtime.block_on(async { (Index::start().await, Engine::several("m").await) });
    let [holder, _] = [(&source, "127.0.0.1:1"), (&reader, "127.0.0.1:2")].map(|(engine, address)| {
        index.register_as(&engine.url(), Role::Both, 0, 1, |worker| {
            worker.describe(|description| description.peer_tier.address = Some(address.into()));
        })
    });
    let prompts = [0, 1].map(|first| Vec::from_iter(first..3_500));
    for prompt in &prompts {
        index.store_in(&holder, holder.holders[1], &prompt[..3_200], "");
    }
    reader.state.lock().cached_tokens = 3_200;
    let config = format!(
        "index = [\"{}\"]\n[telemetry]\notlp_endpoint = \"{}\"\n",
        index.url(),
        receiver.endpoint
    );
    let (_process, router) = roles::router(folder.path(), 2, &config);
    let peer = source.source(0);

    index.commit(&Command::SetDraining {
        worker: holder.worker,
        draining: true,
    });
    eventually_blocking("a healthy source that drains", || {
        let status = get_json(&format!("{router}/cairn/status"));
        let mut workers = status["workers"].as_array().unwrap().iter();
        workers.any(|worker| worker["eligible"] == false && worker["health"] == "healthy")
    });

    let lines = [
        format!("peer: worker {peer} has 3200 more tokens, but this request only connects the pair"),
        format!("peer: 3200 tokens are fetched from worker {peer}"),
    ];
    for (prompt, line) in prompts.iter().zip(lines) {
        let request = agent().post(format!("{router}/v1/completions"));
        let response = request.send_json(json!({"model": "m", "prompt": prompt}));
        response.unwrap().body_mut().read_to_vec().unwrap();
        assert_contains!(run(&["explain", "--router", &router, "--last"]), line);
    }
    let root = eventually_blocking("the trace arrives", || {
        let mut spans = receiver.spans(None).into_iter();
        spans.find(|span| span.attribute("cairn.predicted_peer_tokens").is_some())
    });
    let values = ["cairn.peer", "cairn.cache_tier"].map(|key| root.attribute(key).unwrap_or_default());
    assert_eq!(values, [peer.as_str(), "peer"]);
    let report = run(&["report", "--router", &router]);
    assert_contains!(report, "FETCHED FROM PEER", peer);
}
