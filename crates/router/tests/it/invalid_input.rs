//! Invalid requests get an error that names the cause, and don't affect other requests.

use std::time::Duration;

use cairn_router::Config;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::client::{BOUND, get, post, send};
use super::engine::Engine;
use super::routing::TestCluster;
use super::watch::Watch;
use super::{config, router};

#[tokio::test]
async fn malformed_bodies_get_400_naming_the_error() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    let cases: [(&[u8], &str, &str); 9] = [
        (b"{\"model\":\"m\",\"prompt\":\"x\"", "invalid_json", "byte 25"),
        (b"[]", "invalid_json", "byte 0"),
        (b"", "invalid_json", "byte 0"),
        (
            b"{\"model\":\"m\",\"prompt\":\"\\ud83e x\"}",
            "lone_surrogate",
            "byte 23",
        ),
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
            assert_eq!(
                (response.status.as_u16(), response.error_code().as_str()),
                (expect, code),
                "{response:?}"
            );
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
    let read = tokio::time::timeout(BOUND, stream.read(&mut response));
    let length = read.await.expect("the router waits for the body").unwrap();
    let response = String::from_utf8_lossy(&response[..length]).into_owned();
    assert!(response.starts_with("HTTP/1.1 413 "), "{response}");
}

#[tokio::test]
async fn incomplete_bodies_time_out_and_delay_no_other_request() {
    let engine = Engine::start("m").await;
    let config = Config {
        body_timeout_ms: 3_000,
        max_body_bytes: 1 << 20,
        body_memory_bytes: 2 << 20,
        ..config(&[&engine])
    };
    let router = router(config).await;
    let mut stalled = Vec::new();
    for _ in 0..50 {
        let mut stream = TcpStream::connect(router.addr).await.unwrap();
        let head = "POST /v1/completions HTTP/1.1\r\nhost: r\r\ncontent-length: 1000000\r\n\r\n";
        stream.write_all(head.as_bytes()).await.unwrap();
        stalled.push(tokio::spawn(async move {
            // The router stops reading at its memory limit, so this write may block.
            let _ = tokio::time::timeout(Duration::from_millis(200), stream.write_all(&vec![b' '; 400_000])).await;
            let mut response = Vec::new();
            let _ = tokio::time::timeout(BOUND, stream.read_to_end(&mut response)).await;
            String::from_utf8_lossy(&response).into_owned()
        }));
    }
    let response = send(router.addr, post("/v1/completions", r#"{"model":"m","prompt":"hi"}"#)).await;
    assert_eq!(response.status, 200);
    assert!(
        !stalled.iter().any(tokio::task::JoinHandle::is_finished),
        "a valid request was delayed until an incomplete one timed out"
    );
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
async fn prompt_of_16_mib_is_rejected_within_seconds() {
    let cluster = TestCluster::start(1).await;
    let router = cluster.router().await;
    let words = "word after word ".repeat(1 << 20);
    let body = serde_json::json!({"model": "m", "messages": [{"role": "user", "content": words}]}).to_string();
    let at = router.addr;
    let sent = Watch::start();
    let huge = tokio::spawn(async move { send(at, post("/v1/chat/completions", body)).await });
    for _ in 0..5 {
        assert_eq!(
            send(at, post("/v1/completions", r#"{"model":"m","prompt":"hi"}"#))
                .await
                .status,
            200
        );
    }
    let response = huge.await.unwrap();
    sent.within(Duration::from_secs(3), "rejecting the prompt");
    assert_eq!(
        (response.status.as_u16(), response.error_code().as_str()),
        (400, "context_length_exceeded")
    );
}

#[tokio::test]
async fn unknown_paths_and_methods_get_specific_errors() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    let response = send(router.addr, get("/nothing")).await;
    assert_eq!(
        (response.status.as_u16(), response.error_code().as_str()),
        (404, "unknown_path")
    );
    assert!(response.body.contains("/v1/chat/completions"));
    let response = send(router.addr, get("/v1/completions")).await;
    assert_eq!(
        (response.status.as_u16(), response.error_code().as_str()),
        (405, "method_not_allowed")
    );
    let response = send(router.addr, post("/v1/models", "{}")).await;
    assert_eq!(response.status, 405);
}

#[tokio::test]
async fn operator_endpoints_require_the_configured_token() {
    let engine = Engine::start("m").await;
    let dir = tempfile::tempdir().unwrap();
    let token = dir.path().join("token");
    std::fs::write(&token, "a-long-operator-token\n").unwrap();
    let router = router(Config {
        operator_token_file: token.display().to_string(),
        ..config(&[&engine])
    })
    .await;
    for path in ["/cairn/status", "/cairn/decisions", "/metrics"] {
        assert_eq!(send(router.addr, get(path)).await.status, 401, "{path}");
        let mut request = get(path);
        request
            .headers_mut()
            .insert("authorization", "Bearer a-long-operator-token".parse().unwrap());
        assert_eq!(send(router.addr, request).await.status, 200, "{path}");
    }
    let mut request = post("/v1/completions", r#"{"model":"m","prompt":"hi"}"#);
    request.headers_mut().insert("x-cairn-debug", "1".parse().unwrap());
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

#[tokio::test]
async fn sagemaker_paths_detect_the_endpoint_from_the_body() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    assert_eq!(send(router.addr, get("/ping")).await.status, 200);
    for (body, path) in [
        (
            r#"{"messages":[{"role":"user","content":"hi"}]}"#,
            "/v1/chat/completions",
        ),
        (r#"{"model":"m","prompt":"hi"}"#, "/v1/completions"),
        (r#"{"model":"m","input":"hi"}"#, "/v1/embeddings"),
    ] {
        assert_eq!(send(router.addr, post("/invocations", body)).await.status, 200);
        assert_eq!(engine.seen().last().unwrap().path, path);
    }
    let response = send(router.addr, post("/invocations", r#"{"model":"m"}"#)).await;
    assert_eq!(
        (response.status.as_u16(), response.error_code().as_str()),
        (400, "unknown_shape")
    );
    let mut request = post("/invocations", r#"{"model":"m","prompt":"hi"}"#);
    request
        .headers_mut()
        .insert("x-amzn-sagemaker-prefix-aware-id", "x".repeat(65).parse().unwrap());
    assert_eq!(send(router.addr, request).await.error_code(), "invalid_affinity");
}
