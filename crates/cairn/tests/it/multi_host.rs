//! Communication between hosts: token and TLS on every port, and disaggregated prefill.

use std::io::{Read, Write};
use std::net::TcpStream;

use cairn_testkit::{assert_contains, eventually_blocking, free_port};
use serde_json::json;

use crate::support::secrets::Secrets;
use crate::support::{
    RoleProcess, explain, get_json, get_over_tls, metric_at, post, prose, roles, run_error, run_json, words,
};

#[test]
fn cluster_beyond_loopback_runs_with_token_and_tls() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let secrets = Secrets::create(at, &["localhost", "127.0.0.1"]);
    let (index_port, router_port, ops_port) = (free_port(), free_port(), free_port());
    let (_engine, engine) = roles::engine(at, "engine", "[timing]\nspeed = 0.0\n");
    let data = at.join("index");
    let index = format!(
        "cluster = \"hosts\"\nlisten = \"0.0.0.0:{index_port}\"\nadvertise = \"127.0.0.1:{index_port}\"\n\
         data_dir = {data:?}\nmetrics_listen = \"0.0.0.0:{ops_port}\"\n"
    );
    let _index = RoleProcess::start(at, "index", "index", &(index + &secrets.section));
    let data = at.join("agent");
    let agent =
        format!("data_dir = {data:?}\nindex = [\"https://127.0.0.1:{index_port}\"]\n[[engine]]\nurl = \"{engine}\"\n");
    let _agent = RoleProcess::start(at, "agent", "agent", &(agent + &secrets.section));
    let router =
        format!("open = true\nlisten = \"0.0.0.0:{router_port}\"\nindex = [\"https://127.0.0.1:{index_port}\"]\n");
    let _router = RoleProcess::start(at, "router", "router", &(router + &secrets.section));

    let index = format!("127.0.0.1:{index_port}");
    let (command, options) = (format!("status --json --index {index}"), secrets.options());
    let status = eventually_blocking("the worker is exact", || {
        let status = run_json(&words(&command, &options));
        (status["workers"][0]["exact"] == true).then_some(status)
    });
    assert_eq!(status["cluster"], "hosts");
    let (only_token, only_authority) = options.split_at(2);
    assert_contains!(run_error(&words(&command, only_authority)), "token");
    assert_contains!(run_error(&words(&command, only_token)), index);
    let token = std::fs::read_to_string(&secrets.token).unwrap();
    for (path, sent, expected) in [
        ("/livez", None, "HTTP/1.1 200"),
        ("/metrics", None, "HTTP/1.1 401"),
        ("/metrics", Some("another-token-of-some-length"), "HTTP/1.1 401"),
        ("/metrics", Some(&*token), "HTTP/1.1 200"),
    ] {
        let response = get_over_tls(ops_port, at, false, path, sent);
        assert!(response.starts_with(expected), "{path}: {response}");
    }
    let mut plain = TcpStream::connect(("127.0.0.1", ops_port)).unwrap();
    plain.write_all(b"GET /metrics HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
    let mut response = Vec::new();
    // Fails if the server resets the connection instead of closing it.
    let _ = plain.read_to_end(&mut response);
    assert!(!response.starts_with(b"HTTP"), "the port responded without TLS");
    for log in ["index", "agent", "router"] {
        let text = std::fs::read_to_string(at.join(format!("{log}.log"))).unwrap();
        assert!(
            !text.contains("a-token-that-only"),
            "the log of the {log} contains the token"
        );
    }
}

#[test]
fn disaggregated_requests_succeed_also_after_prefill_crash() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let config = "max_model_len = 16384\n[timing]\nspeed = 5.0\n[transfer]\nenabled = true\nlisten = \"127.0.0.1:0\"\n";
    let (prefill, prefill_url) = roles::engine(at, "prefill", config);
    let (_decode, decode_url) = roles::engine(at, "decode", config);
    let (_roles, index) = roles::index(at, &[(&prefill_url, "prefill"), (&decode_url, "decode")], "");
    let (_router, router) = roles::router(at, 2, &format!("index = [\"{index}\"]\n"));
    let models = get_json(&format!("{router}/v1/models"));
    let model = models["data"][0]["id"].as_str().unwrap();
    let request = json!({"model": model, "max_tokens": 12, "temperature": 0, "messages": [{"role": "user", "content": prose(78, 3_000)}]});
    let (status, expected) = post(&format!("{prefill_url}/v1/chat/completions"), &request);
    assert_eq!(status, 200, "{expected}");
    // The prefill engine has the prompt cached now, so a transfer is cheaper than a prefill on the decode engine.
    eventually_blocking("the router prefers disaggregation", || {
        !explain(&router, &request)["decode"].is_null()
    });
    let (status, response) = post(&format!("{router}/v1/chat/completions"), &request);
    assert_eq!(status, 200, "{response}");
    assert_eq!(
        response["choices"][0]["message"]["content"],
        expected["choices"][0]["message"]["content"]
    );
    let last = run_json(&["explain", "--router", &router, "--last", "--json"]);
    assert!(last["chosen"].as_str().unwrap().starts_with(&prefill_url), "{last}");
    assert!(last["decode"].as_str().unwrap().starts_with(&decode_url), "{last}");

    prefill.crash();
    let request = json!({"model": model, "max_tokens": 4, "messages": [{"role": "user", "content": prose(79, 3_000)}]});
    let (status, response) = post(&format!("{router}/v1/chat/completions"), &request);
    assert_eq!(
        status, 200,
        "the decode engine must serve the complete request: {response}"
    );
    assert!(metric_at(&router, "cairn_router_retries_total") <= 1.0);
    eventually_blocking("all reservations are released", || {
        let status = get_json(&format!("{router}/cairn/status"));
        status["reservations"] == 0
    });
}
