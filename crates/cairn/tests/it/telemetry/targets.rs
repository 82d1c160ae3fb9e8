//! A missed SLO can be found in the request's trace, access log line and explanation.

use cairn_testkit::otlp::Receiver;
use cairn_testkit::{assert_contains, eventually_blocking};

use crate::support::{agent, roles, run, run_json};
use crate::telemetry::chat;

#[test]
fn missed_target_is_in_trace_log_and_explanation() {
    let (folder, receiver) = (tempfile::tempdir().unwrap(), Receiver::start());
    let (_engine, engine) = roles::engine(folder.path(), "engine", "");
    let config = format!(
        "access_log = true\n[[engine]]\nurl = \"{engine}\"\n\
         [queue]\ntarget_ttft_ms = 3600000\ntarget_tpot_ms = 1\nclasses = {{ batch = -5 }}\n\
         [telemetry]\notlp_endpoint = \"{}\"\n",
        receiver.endpoint
    );
    let (process, router) = roles::router(folder.path(), 1, &config);
    // A step of the engine takes several times the target.
    let mut body = chat("hello", true);
    (body["max_tokens"], body["ignore_eos"]) = (200.into(), true.into());
    let request = agent().post(format!("{router}/v1/chat/completions"));
    let request = request
        .header("x-request-id", "missed")
        .header("x-cairn-class", "batch");
    request.send_json(body).unwrap().body_mut().read_to_vec().unwrap();

    let root = eventually_blocking("the trace arrives", || {
        let mut spans = receiver.spans(None).into_iter();
        spans.find(|span| span.span.name == "router.request")
    });
    let keys = [
        "class",
        "class_name",
        "target_ttft_ms",
        "target_tpot_ms",
        "target_outcome",
    ];
    let values = keys.map(|key| root.attribute(&format!("cairn.{key}")).unwrap_or_default());
    assert_eq!(values, ["-5", "batch", "3600000", "1", "slow_response"]);
    eventually_blocking("the access log line", || {
        let log = process.logged();
        (log.contains("target_outcome=\"slow_response\""), log)
    });
    let explained = run(&["explain", "--router", &router, "--request", "missed"]);
    assert_contains!(
        explained,
        "TPOT 1 ms, class -5, class name batch, outcome slow_response"
    );

    // A replay reads a log with these fields.
    let trace = ["replay", "--json", "--trace", process.log.to_str().unwrap()];
    let replayed = run_json(&[&trace[..], &["--policies", "kv", "--seeds", "1"]].concat());
    assert_eq!(replayed["summary"]["requests"], 1, "{replayed}");
}
