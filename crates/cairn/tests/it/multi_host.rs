//! Communication between hosts: token and TLS on every port, and disaggregated prefill.

use crate::support;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::support::secrets::Secrets;
use crate::support::watch::Watch;
use crate::support::{RoleProcess, eventually, free_port, post, prose, run_error, run_json};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde_json::{Value, json};

fn index_config(folder: &Path, listen: &str, port: u16) -> String {
    let data = folder.join("index");
    format!(
        "cluster = \"hosts\"\nlisten = \"{listen}:{port}\"\nadvertise = \"127.0.0.1:{port}\"\ndata_dir = {data:?}\n"
    )
}

#[test]
fn cluster_beyond_loopback_runs_with_token_and_tls() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let secrets = Secrets::create(at, &["localhost", "127.0.0.1"]);
    let (index_port, router_port, engine_port, ops_port) = (free_port(), free_port(), free_port(), free_port());
    let engine = format!(
        "listen = \"127.0.0.1:{engine_port}\"\n[timing]\nspeed = 0.0\n[events]\nendpoint = \"tcp://127.0.0.1:0\"\nreplay_endpoint = \"tcp://127.0.0.1:0\"\n"
    );
    let _engine = RoleProcess::start(at, "engine", "engine", &engine);
    let _index = RoleProcess::start(
        at,
        "index",
        "index",
        &format!(
            "{}metrics_listen = \"0.0.0.0:{ops_port}\"\n{}",
            index_config(at, "0.0.0.0", index_port),
            secrets.section
        ),
    );
    let data = at.join("agent");
    let agent = format!(
        "data_dir = {data:?}\nindex = [\"https://127.0.0.1:{index_port}\"]\n[[engine]]\nurl = \"http://127.0.0.1:{engine_port}\"\n"
    );
    let _agent = RoleProcess::start(at, "agent", "agent", &(agent + &secrets.section));
    let router = format!("listen = \"0.0.0.0:{router_port}\"\nindex = [\"https://127.0.0.1:{index_port}\"]\n");
    let _router = RoleProcess::start(at, "router", "router", &(router + &secrets.section));

    let index = format!("127.0.0.1:{index_port}");
    let status = eventually("the worker is exact", || {
        let status = run_json(&[
            "status",
            "--json",
            "--index",
            &index,
            "--cluster-token-file",
            secrets.token.to_str().unwrap(),
            "--tls-ca-file",
            secrets.ca.to_str().unwrap(),
        ]);
        (status["workers"][0]["exact"] == true).then_some(status)
    });
    assert_eq!(status["cluster"], "hosts");
    let error = run_error(&[
        "status",
        "--index",
        &index,
        "--tls-ca-file",
        secrets.ca.to_str().unwrap(),
    ]);
    assert!(error.contains("token"), "{error}");
    let error = run_error(&[
        "status",
        "--index",
        &index,
        "--cluster-token-file",
        secrets.token.to_str().unwrap(),
    ]);
    assert!(!error.contains("panicked") && error.contains(&index), "{error}");
    let token = std::fs::read_to_string(&secrets.token).unwrap();
    for (path, sent, expected) in [
        ("/live", None, "HTTP/1.1 200"),
        ("/metrics", None, "HTTP/1.1 401"),
        ("/metrics", Some("another-token-of-some-length"), "HTTP/1.1 401"),
        ("/metrics", Some(&*token), "HTTP/1.1 200"),
    ] {
        let response = get_over_tls(ops_port, &secrets.ca, path, sent);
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

/// The response of a port with TLS.
fn get_over_tls(port: u16, ca: &Path, path: &str, token: Option<&str>) -> String {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let name = "localhost".try_into().unwrap();
    let connection = rustls::ClientConnection::new(Arc::new(config), name).unwrap();
    let mut stream = rustls::StreamOwned::new(connection, TcpStream::connect(("127.0.0.1", port)).unwrap());
    let authorization = token.map_or_else(String::new, |token| format!("authorization: Bearer {token}\r\n"));
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n{authorization}\r\n"
    )
    .unwrap();
    let mut response = String::new();
    // Fails if the server closes the connection without a TLS close_notify.
    let _ = stream.read_to_string(&mut response);
    response
}

fn engine(folder: &Path, name: &str) -> (RoleProcess, String) {
    let port = free_port();
    let config = format!(
        "listen = \"127.0.0.1:{port}\"\nmax_model_len = 16384\n[timing]\nspeed = 5.0\n\
         [events]\nendpoint = \"tcp://127.0.0.1:0\"\nreplay_endpoint = \"tcp://127.0.0.1:0\"\n\
         [transfer]\nenabled = true\nlisten = \"127.0.0.1:0\"\n"
    );
    (
        RoleProcess::start(folder, name, "engine", &config),
        format!("http://127.0.0.1:{port}"),
    )
}

#[test]
fn disaggregated_requests_succeed_also_after_prefill_crash() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let (index_port, router_port) = (free_port(), free_port());
    let (prefill, prefill_url) = engine(at, "prefill");
    let (_decode, decode_url) = engine(at, "decode");
    let _index = RoleProcess::start(at, "index", "index", &index_config(at, "127.0.0.1", index_port));
    let data = at.join("agent");
    let agent = format!(
        "data_dir = {data:?}\nindex = [\"http://127.0.0.1:{index_port}\"]\n\
         [[engine]]\nurl = \"{prefill_url}\"\nrole = \"prefill\"\n[[engine]]\nurl = \"{decode_url}\"\nrole = \"decode\"\n"
    );
    let _agent = RoleProcess::start(at, "agent", "agent", &agent);
    let router = format!("listen = \"127.0.0.1:{router_port}\"\nindex = [\"http://127.0.0.1:{index_port}\"]\n");
    let _router = RoleProcess::start(at, "router", "router", &router);
    let router = format!("http://127.0.0.1:{router_port}");
    eventually("both workers are eligible", || {
        let status: Value = serde_json::from_str(&support::get(&format!("{router}/cairn/status")).1).ok()?;
        let workers = status["workers"].as_array()?;
        (workers.len() == 2 && workers.iter().all(|w| w["eligible"] == true)).then_some(())
    });
    let models: Value = serde_json::from_str(&support::get(&format!("{router}/v1/models")).1).unwrap();
    let model = models["data"][0]["id"].as_str().unwrap();
    let request = json!({"model": model, "max_tokens": 12, "temperature": 0, "messages": [{"role": "user", "content": prose(78, 3_000)}]});
    let (status, expected) = post(&format!("{prefill_url}/v1/chat/completions"), &request);
    assert_eq!(status, 200, "{expected}");
    // The prefill engine has the prompt in its cache now, so a transfer is cheaper than a prefill on the decode engine.
    let file = at.join("body.json");
    std::fs::write(&file, request.to_string()).unwrap();
    eventually("the router prefers disaggregation", || {
        let decision = run_json(&[
            "explain",
            "--router",
            &router,
            "--json",
            "--body",
            file.to_str().unwrap(),
        ]);
        (!decision["decode"].is_null()).then_some(())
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
    let start = Watch::start();
    let (status, response) = post(&format!("{router}/v1/chat/completions"), &request);
    assert_eq!(
        status, 200,
        "the decode engine must serve the complete request: {response}"
    );
    start.within(Duration::from_secs(10), "a request after the prefill engine crashed");
    eventually("all reservations are released", || {
        let status: Value = serde_json::from_str(&support::get(&format!("{router}/cairn/status")).1).ok()?;
        (status["reservations"] == 0).then_some(())
    });
}
