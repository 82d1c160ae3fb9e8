//! Invalid requests get an error that names the cause, and don't affect other requests.

use std::time::Duration;

use cairn_router::Config;
use cairn_testkit::engine::Engine;
use cairn_testkit::http::{With, get, ok, post, send};
use cairn_testkit::{assert_contains, bounded};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::cluster::TestCluster;
use super::{config, router};

#[tokio::test]
async fn malformed_bodies_get_400_naming_the_error() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    let cases: [(&[u8], &str, &str); 9] = [
        (b"{\"model\":\"m\",\"prompt\":\"x\"", "invalid_json", "byte 25"),
        (b"[]", "invalid_json", "byte 0"),
        (b"", "invalid_json", "byte 0"),
        (b"{\0}\0\n", "invalid_utf8", "UTF-16 at byte 4"),
        (b"{\"model\":\"m\",\"prompt\":\"\xff\"}", "invalid_utf8", "byte 23"),
        (b"{\"model\":\"m\"}", "invalid_value", "prompt"),
        (b"{\"model\":7,\"prompt\":\"x\"}", "invalid_value", "model"),
        (b"{\"model\":\"m\",\"prompt\":{}}", "invalid_value", "prompt"),
        (
            b"{\"model\":\"nope\",\"prompt\":\"x\"}",
            "model_not_found",
            "/v1/models",
        ),
    ];
    for (body, code, says) in cases {
        for _ in 0..2 {
            let response = send(router.addr, post("/v1/completions", body.to_vec())).await;
            let expect = if code == "model_not_found" { 404 } else { 400 };
            response.assert_error(expect, code);
            let error = &response.json()["error"];
            assert!(error["message"].as_str().unwrap().contains(says), "{error}");
            assert_eq!(error["type"], "invalid_request_error");
        }
    }
    let deep = format!("{{\"model\":\"m\",\"prompt\":{}", "[".repeat(100_000));
    assert_eq!(
        send(router.addr, post("/v1/completions", deep)).await.error_code(),
        "invalid_json"
    );
    assert!(engine.seen().is_empty());
}

#[tokio::test]
async fn only_names_above_the_limit_are_rejected() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    let with = |member: &str, value: String| {
        post(
            "/v1/completions",
            format!(r#"{{"model":"m","prompt":"x","{member}":{value}}}"#),
        )
    };
    let long = "a".repeat(1_025);

    for member in [
        "model",
        "lora_path",
        "cache_salt",
        "extra_key",
        "prompt_cache_key",
        "rid",
    ] {
        for value in [format!(r#""{long}""#), format!(r#"["a","{long}"]"#)] {
            let response = send(router.addr, with(member, value)).await;
            response.assert_error(400, "invalid_value");
            assert_contains!(response.body, member, "1024 bytes");
        }
    }
    let mut request = with("user", "null".into());
    request.headers_mut().insert("x-session-id", long.parse().unwrap());
    send(router.addr, request).await.assert_error(400, "invalid_value");
    assert!(engine.seen().is_empty());

    // Escapes don't count, and each name of a list has its own limit.
    ok(
        router.addr,
        with("prompt_cache_key", format!(r#""{}""#, r"\u0061".repeat(1_024))),
    )
    .await;
    ok(router.addr, with("rid", format!(r#"[{}"a"]"#, r#""a","#.repeat(1_000)))).await;
}

#[tokio::test]
async fn only_bodies_above_the_size_limit_are_rejected() {
    let engine = Engine::start("m").await;
    let config = Config {
        max_body_bytes: 6 << 20,
        body_memory_bytes: 64 << 20,
        ..config(&[&engine])
    };
    let router = router(config).await;
    for (size, expect) in [(100, 200), (128 << 10, 200), (5_000_000, 200), ((6 << 20) + 1, 413)] {
        let frame = r#"{"model":"m","prompt":""}"#.len();
        let body = format!(r#"{{"model":"m","prompt":"{}"}}"#, "x".repeat(size - frame));
        assert_eq!(body.len(), size);
        let response = send(router.addr, post("/v1/completions", body)).await;
        assert_eq!(response.status.as_u16(), expect, "{size}: {response:?}");
    }
    assert_eq!(engine.seen().len(), 3);
}

#[tokio::test]
async fn too_large_body_is_rejected_instead_of_100_continue() {
    let engine = Engine::start("m").await;
    let config = Config {
        max_body_bytes: 1 << 20,
        body_memory_bytes: 2 << 20,
        ..config(&[&engine])
    };
    let router = router(config).await;
    let mut stream = TcpStream::connect(router.addr).await.unwrap();
    let head = "POST /v1/completions HTTP/1.1\r\nhost: r\r\nexpect: 100-continue\r\ncontent-length: 2000000\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut response = [0; 64];
    let length = bounded("a response", stream.read(&mut response)).await.unwrap();
    let response = String::from_utf8_lossy(&response[..length]).into_owned();
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
}

/// A router, and the responses to 50 requests whose bodies never end.
async fn stall(engine: &Engine, body_timeout_ms: u64) -> (cairn_router::Running, Vec<tokio::task::JoinHandle<String>>) {
    let config = Config {
        body_timeout_ms,
        max_body_bytes: 1 << 20,
        body_memory_bytes: 2 << 20,
        ..config(&[engine])
    };
    let router = router(config).await;
    let mut stalled = Vec::new();
    for _ in 0..50 {
        let mut stream = TcpStream::connect(router.addr).await.unwrap();
        let head = "POST /v1/completions HTTP/1.1\r\nhost: r\r\ncontent-length: 1000000\r\n\r\n";
        stream.write_all(head.as_bytes()).await.unwrap();
        stalled.push(tokio::spawn(async move {
            // The router stops reading at the memory limit, so this write may block.
            let _ = tokio::time::timeout(Duration::from_millis(200), stream.write_all(&vec![b' '; 400_000])).await;
            let mut response = Vec::new();
            let _ = bounded("a response", stream.read_to_end(&mut response)).await;
            String::from_utf8_lossy(&response).into_owned()
        }));
    }
    (router, stalled)
}

#[tokio::test]
async fn incomplete_bodies_time_out_and_delay_no_other_request() {
    let engine = Engine::start("m").await;
    let (router, _stalled) = stall(&engine, 3_600_000).await;
    ok(router.addr, post("/v1/completions", super::faults::WHOLE)).await;
    let (_router, stalled) = stall(&engine, 300).await;
    let mut timed_out = 0;
    for stream in stalled {
        timed_out += usize::from(stream.await.unwrap().starts_with("HTTP/1.1 408"));
    }
    assert!(timed_out >= 45, "{timed_out} of 50 requests got status 408");
}

#[tokio::test]
async fn too_long_prompt_is_rejected_by_the_router() {
    let cluster = TestCluster::start(1).await;
    let router = cluster.router().await;
    let ids: Vec<u32> = (0..5000).map(|i| i % 4000).collect();
    let text = "several words of a prompt that is too long ".repeat(1000);
    for stream in [false, true] {
        let bodies = [
            serde_json::json!({"model": "m", "prompt": ids, "stream": stream}),
            serde_json::json!({"model": "m", "prompt": text, "stream": stream}),
            serde_json::json!({"model": "m", "messages": [{"role": "user", "content": text}], "stream": stream}),
        ];
        for body in bodies {
            let path = if body.get("messages").is_some() {
                "/v1/chat/completions"
            } else {
                "/v1/completions"
            };
            let response = send(router.addr, post(path, body.to_string())).await;
            assert_eq!(response.status, 400, "{response:?}");
            assert_eq!(response.error_code(), "context_length_exceeded");
            let message = response.json()["error"]["message"].as_str().unwrap().to_string();
            let numbers = message
                .split(|c: char| !c.is_ascii_digit())
                .filter(|n| !n.is_empty())
                .count();
            assert!(message.contains("4096") && numbers >= 2, "{message}");
        }
    }
    assert_eq!(cluster.counts(), [0]);
}

#[tokio::test]
async fn prompt_of_16_mib_is_rejected_without_encoding() {
    let cluster = TestCluster::start(1).await;
    let router = cluster.router().await;
    let words = "word after word ".repeat(1 << 20);
    let body = serde_json::json!({"model": "m", "messages": [{"role": "user", "content": words}]}).to_string();
    let at = router.addr;
    let huge = tokio::spawn(async move { send(at, post("/v1/chat/completions", body)).await });
    for _ in 0..5 {
        ok(at, post("/v1/completions", r#"{"model":"m","prompt":"hi"}"#)).await;
    }
    let response = huge.await.unwrap();
    // The exact length is known only after encoding.
    assert_contains!(response.body, "has at least");
    response.assert_error(400, "context_length_exceeded");
}

#[tokio::test]
async fn unknown_paths_and_methods_get_specific_errors() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    let response = send(router.addr, get("/nothing")).await;
    response.assert_error(404, "unknown_path");
    assert!(response.body.contains("/v1/chat/completions"));
    let response = send(router.addr, get("/v1/completions")).await;
    response.assert_error(405, "method_not_allowed");
    let response = send(router.addr, post("/v1/models", "{}")).await;
    assert_eq!(response.status, 405);
}

#[tokio::test]
async fn operator_endpoints_require_the_configured_token() {
    let engine = Engine::start("m").await;
    let dir = tempfile::tempdir().unwrap();
    let token = dir.path().join("token");
    std::fs::write(&token, "'a-long-operator-token'\n").unwrap();
    let router = router(Config {
        operator_token_file: token.display().to_string(),
        ..config(&[&engine])
    })
    .await;
    for path in ["/cairn/status", "/cairn/decisions", "/metrics"] {
        assert_eq!(send(router.addr, get(path)).await.status, 401, "{path}");
        let request = get(path).with("authorization", "Bearer a-long-operator-token");
        assert_eq!(send(router.addr, request).await.status, 200, "{path}");
    }
    let request = post("/v1/completions", r#"{"model":"m","prompt":"hi"}"#).with("x-cairn-debug", "1");
    let response = send(router.addr, request).await;
    assert!(
        !response
            .headers
            .keys()
            .any(|name| name.as_str().starts_with("x-cairn-"))
    );
}

#[tokio::test]
async fn public_address_requires_token_and_tls() {
    let config = Config {
        listen: "0.0.0.0:0".into(),
        ..Config::default()
    };
    let error = cairn_router::start(config).await.err().expect("an error").to_string();
    assert!(
        error.contains("cluster_token_file") && error.contains("127.0.0.1"),
        "{error}"
    );
}

#[test]
fn public_address_requires_a_credential_or_open() {
    let mut config = Config {
        listen: "0.0.0.0:0".into(),
        ..Config::default()
    };
    config.security.cluster_token_file = Some("token".into());
    config.security.tls_cert_file = Some("cert".into());
    config.security.tls_key_file = Some("key".into());
    let error = |config: &Config| cairn_router::check(config).unwrap_err().to_string();
    assert!(error(&config).contains("set open = true"));

    config.open = true;
    assert!(error(&config).contains("cluster_token_file"), "{}", error(&config));
}

#[tokio::test]
async fn sagemaker_paths_detect_the_endpoint_from_the_body() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    ok(router.addr, get("/ping")).await;
    for (body, path) in [
        (
            r#"{"messages":[{"role":"user","content":"hi"}]}"#,
            "/v1/chat/completions",
        ),
        (r#"{"model":"m","prompt":"hi"}"#, "/v1/completions"),
        (r#"{"model":"m","input":"hi"}"#, "/v1/embeddings"),
    ] {
        ok(router.addr, post("/invocations", body)).await;
        assert_eq!(engine.seen().last().unwrap().path, path);
    }
    let response = send(router.addr, post("/invocations", r#"{"model":"m"}"#)).await;
    response.assert_error(400, "unknown_shape");
    let request = post("/invocations", r#"{"model":"m","prompt":"hi"}"#)
        .with("x-amzn-sagemaker-prefix-aware-id", &"x".repeat(65));
    assert_eq!(send(router.addr, request).await.error_code(), "invalid_affinity");
}
