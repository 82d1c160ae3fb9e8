//! Client connections: lifetime, HTTP/2, web pages, and answers that tell clients when to retry.

use bytes::Bytes;
use cairn_router::Config;
use cairn_testkit::engine::{Engine, Mode};
use cairn_testkit::eventually;
use cairn_testkit::http::{With, connect, get, ok, post, read, send};
use http::{Method, Request};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

use super::cluster::{status_when, workers};
use super::faults::WHOLE;
use super::{config, router};

#[tokio::test]
async fn idle_connection_outlives_those_of_load_balancers() {
    let engine = Engine::start("m").await;
    let mut short = config(&[&engine]);
    short.idle_timeout_ms = 1_000;
    let (usual, short) = (router(config(&[&engine])).await, router(short).await);
    let mut kept = connect(usual.addr).await;
    let first = kept.send_request(post("/v1/completions", WHOLE)).await.unwrap();
    assert_eq!(read(first).await.status, 200);
    // A timeout that ignores the setting would close the older connection first.
    let mut closed = connect(short.addr).await;
    read(closed.send_request(get("/livez")).await.unwrap()).await;
    eventually("the short timeout", async || closed.is_closed()).await;
    let second = kept.send_request(post("/v1/completions", WHOLE)).await;
    assert_eq!(second.expect("the connection is open").status(), 200);
    assert!(Config::default().idle_timeout_ms > 60_000);
}

#[tokio::test]
async fn connection_survives_a_rejected_request() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    let mut sender = connect(router.addr).await;
    let large = "x".repeat(300_000);
    for (path, status) in [
        ("/nothing", 404),
        ("/v1/models", 405),
        ("/v1/completions", 400),
        ("/metrics", 405),
    ] {
        let response = sender.send_request(post(path, large.clone())).await;
        let response = response.expect("the connection is open");
        assert_eq!(response.status(), status, "{path}");
        assert!(!response.headers().contains_key("connection"));
        response.into_body().collect().await.unwrap();
    }
}

#[tokio::test]
async fn http2_is_accepted_with_prior_knowledge() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    let sender = connect_http2(router.addr).await;
    let mut requests = Vec::new();
    for stream in [false, true].repeat(10) {
        let mut sender = sender.clone();
        requests.push(tokio::spawn(async move {
            let body = serde_json::json!({"model": "m", "prompt": "hi", "stream": stream}).to_string();
            let request = Request::post("http://router/v1/completions")
                .body(Full::new(Bytes::from(body)))
                .unwrap();
            let response = sender.send_request(request).await.unwrap();
            assert_eq!(response.status(), 200);
            let body = response.into_body().collect().await.unwrap().to_bytes();
            assert_eq!(body.ends_with(b"data: [DONE]\n\n"), stream);
        }));
    }
    for request in requests {
        request.await.unwrap();
    }
}

#[tokio::test]
async fn engines_get_a_path_whatever_the_client_sends() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    for (path, target) in [
        ("/v1/score?a=1", "/v1/score?a=1"),
        ("/v1/completions?api-version=1", "/v1/completions?api-version=1"),
        // The engine would redirect the client to the engine's own address.
        ("/v1/completions/", "/v1/completions"),
    ] {
        let mut sender = connect_http2(router.addr).await;
        let request = Request::post(format!("http://router{path}")).body(Full::new(Bytes::from(WHOLE)));
        assert_eq!(sender.send_request(request.unwrap()).await.unwrap().status(), 200);
        assert_eq!(engine.seen().pop().unwrap().target, target);
        ok(router.addr, post(path, WHOLE)).await;
        assert_eq!(engine.seen().pop().unwrap().target, target);
    }
}

#[tokio::test]
async fn operators_need_a_loopback_address_with_http2_too() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    for (host, status) in [("127.0.0.1", 200), ("api.example", 401)] {
        let mut sender = connect_http2(router.addr).await;
        let request = Request::get(format!("http://{host}/cairn/status")).body(Full::<Bytes>::default());
        let response = sender.send_request(request.unwrap()).await.unwrap();
        assert_eq!(response.status(), status, "{host}");
    }
}

#[tokio::test]
async fn web_pages_of_listed_origins_may_send_requests() {
    let engine = Engine::start("m").await;
    let open = router(Config {
        cors_origins: vec!["https://chat.example".into()],
        ..config(&[&engine])
    })
    .await;
    let closed = router(config(&[&engine])).await;
    let preflight = |origin: &str| {
        let mut request = get("/v1/chat/completions");
        *request.method_mut() = Method::OPTIONS;
        for (name, value) in [
            ("origin", origin),
            ("access-control-request-method", "POST"),
            ("access-control-request-headers", "authorization,content-type"),
        ] {
            request.headers_mut().insert(name, value.parse().unwrap());
        }
        request
    };
    let response = send(open.addr, preflight("https://chat.example")).await;
    assert_eq!(response.status, 204);
    assert_eq!(response.headers["access-control-allow-origin"], "https://chat.example");
    assert_eq!(
        response.headers["access-control-allow-headers"],
        "authorization,content-type"
    );
    let request = post("/v1/completions", WHOLE).with("origin", "https://chat.example");
    let response = send(open.addr, request).await;
    assert_eq!(response.headers["access-control-allow-origin"], "https://chat.example");
    let request = get("/cairn/status").with("origin", "https://chat.example");
    let response = send(open.addr, request).await;
    assert_eq!(response.status, 403);
    assert!(
        !response.headers.contains_key("access-control-allow-origin"),
        "operator paths are not for web pages"
    );
    for (at, origin) in [
        (open.addr, "https://other.example"),
        (closed.addr, "https://chat.example"),
    ] {
        let response = send(at, preflight(origin)).await;
        assert_eq!(response.status, 204);
        assert!(
            !response.headers.contains_key("access-control-allow-origin"),
            "{response:?}"
        );
    }
}

#[tokio::test]
async fn clients_are_told_to_wait_if_all_engines_are_overloaded() {
    let engines = Engine::several::<2>("m").await;
    let router = router(config(&[&engines[0], &engines[1]])).await;
    for (status, retry_after, expected) in [
        (503, None, "1"),
        (503, Some(7), "7"),
        (429, None, "1"),
        (429, Some(7), "7"),
    ] {
        for engine in &engines {
            engine.set(Mode::Status(status));
            engine.state.lock().retry_after = retry_after;
        }
        let response = send(router.addr, post("/v1/completions", WHOLE)).await;
        assert_eq!(response.status, 429, "{response:?}");
        assert_eq!(response.headers["retry-after"], expected);
    }
}

#[tokio::test]
async fn refused_connections_do_not_use_up_the_attempts() {
    let engines = Engine::several::<5>("m").await;
    // Checked once at the start only, so that requests find the dead engines.
    let config = Config {
        health_check_interval_ms: 3_600_000,
        ..config(&engines.each_ref())
    };
    let router = router(config).await;
    let healthy = |worker: &&serde_json::Value| worker["health"] == "healthy" && worker["pool"] == "m";
    status_when(&router, |status| workers(status).filter(healthy).count() == 5).await;
    engines[1..].iter().for_each(Engine::kill);
    for _ in 0..5 {
        ok(router.addr, post("/v1/completions", WHOLE)).await;
    }
    engines[0].kill();
    let response = send(router.addr, post("/v1/completions", WHOLE)).await;
    assert_eq!(response.status, 503, "{response:?}");
    assert!(response.headers.contains_key("retry-after"));
}

async fn connect_http2(at: std::net::SocketAddr) -> http2::SendRequest<Full<Bytes>> {
    let stream = TokioIo::new(TcpStream::connect(at).await.unwrap());
    let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
    tokio::spawn(connection);
    sender
}
