//! Prompts, salts, keys and tokens stay out of everything that operators see.

use cairn_testkit::{Signal, eventually_blocking, free_port, write_file};
use serde_json::{Value, json};

use crate::support::{self, RoleProcess, agent, get, post, prose, roles};
use crate::telemetry::chat;
use cairn_testkit::otlp::Receiver;

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn secrets_reach_no_log_span_metric_or_crash_output() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let receiver = Receiver::start();
    let canary = "cAnArY-4c1e-0123456789abcdef012345";

    let key = write_file(at, "team.key", format!("key-{canary}"));
    let operator = write_file(at, "operator.token", format!("operator-token-{canary}"));
    let telemetry = format!(
        "[telemetry]\notlp_endpoint = \"{}\"\nlog = \"trace\"\n",
        receiver.endpoint
    );
    let (engine_process, engine) = roles::engine(at, "engine", &format!("[timing]\nspeed = 0.0\n{telemetry}"));
    let ([index, agent_process], index_address) = roles::index(at, &[(engine.as_str(), "both")], &telemetry);
    let port = free_port();
    let config = format!(
        "listen = \"127.0.0.1:{port}\"\nindex = [\"http://{index_address}\"]\naccess_log = true\n\
         operator_token_file = {operator:?}\n[[tenant]]\nname = \"team\"\napi_key_file = {key:?}\n{telemetry}"
    );
    let router_process = RoleProcess::start(at, "router", "router", &config);
    let router = format!("http://127.0.0.1:{port}");
    eventually_blocking("the router is ready", || get(&format!("{router}/readyz")).0 == 200);
    let send = |body: &Value| {
        let request = agent().post(format!("{router}/v1/chat/completions"));
        let request = request.header("authorization", format!("Bearer key-{canary}"));
        let mut response = request.send_json(body).unwrap();
        let _ = response.body_mut().read_to_string();
        response.status().as_u16()
    };
    let body = |stream: bool| {
        let mut body = chat(&format!("{} {canary}", prose(5, 300)), stream);
        body["cache_salt"] = format!("salt-{canary}").into();
        body
    };
    assert_eq!((send(&body(false)), send(&body(true))), (200, 200));
    post(
        &format!("{engine}/sim/cut_streams"),
        &json!({"streams": 1, "after_chunks": 2}),
    );
    assert!(
        [200, 502].contains(&send(&body(true))),
        "the stream breaks before or after its first bytes"
    );
    post(&format!("{engine}/sim/unavailable"), &json!({"requests": null}));
    assert!([429, 503].contains(&send(&body(true))));
    assert_eq!(send(&json!({"model": format!("model-{canary}"), "messages": []})), 404);
    let spans = eventually_blocking("the traces arrive", || {
        let spans = receiver.spans(None);
        let roots = spans.iter().filter(|span| span.span.name == "router.request").count();
        (roots == 5).then(|| format!("{spans:?}"))
    });
    assert!(!spans.contains(canary), "a span contains a secret");
    let metrics = agent()
        .get(format!("{router}/metrics"))
        .header("authorization", format!("Bearer operator-token-{canary}"))
        .call();
    let metrics = metrics.unwrap().body_mut().read_to_string().unwrap();
    assert!(metrics.contains("cairn_router_saved_tokens_total"), "{metrics}");
    assert!(!metrics.contains(canary), "a metric contains a secret");
    for process in [router_process, agent_process, index, engine_process] {
        let file = process.log.clone();
        support::signal(process.pid(), Signal::ABORT);
        process.stop();
        let log = std::fs::read_to_string(&file).unwrap();
        assert!(log.contains("TRACE"), "{} has no lines at trace level", file.display());
        let leaked = log.lines().find(|line| line.contains(canary));
        assert_eq!(
            leaked.map(|line| line.replace(canary, "<canary>")),
            None,
            "{}",
            file.display()
        );
    }
}
