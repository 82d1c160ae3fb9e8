//! Engines that fail, clients that disconnect and a router that shuts down, at every stage of a request.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use cairn_index::Role;
use cairn_router::{Config, Running};
use http_body_util::BodyExt;

use super::client::{BOUND, get, metric, open, post, send, until};
use super::engine::{Engine, Mode};
use super::routing::{TestCluster, status, token_body, tokens};
use super::watch::Watch;
use super::{config, router};

pub const STREAM: &str = r#"{"model":"m","prompt":"hi","stream":true}"#;
pub const WHOLE: &str = r#"{"model":"m","prompt":"hi"}"#;

pub async fn nothing_is_reserved(router: &Running) {
    let deadline = tokio::time::Instant::now() + BOUND;
    loop {
        let status = status(router).await;
        if status["reservations"] == 0 && status["in_flight"] == 0 {
            return;
        }
        assert!(tokio::time::Instant::now() < deadline, "{status}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn disconnected_clients_release_load_and_cancel_requests() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    engine.set(Mode::Hang);
    let mut requests = Vec::new();
    for _ in 0..40 {
        let at = router.addr;
        requests.push(tokio::spawn(
            async move { open(at, post("/v1/completions", STREAM)).await },
        ));
    }
    until("requests at the engine", || engine.running.load(Ordering::SeqCst) == 40).await;
    assert_eq!(status(&router).await["reservations"], 40);
    let left = Watch::start();
    for request in requests {
        request.abort();
    }
    until("the engine to cancel its requests", || {
        engine.cancelled.load(Ordering::SeqCst) == 40
    })
    .await;
    left.within(Duration::from_secs(1), "cancelling the engine's requests");
    nothing_is_reserved(&router).await;

    engine.set(Mode::Hold { after: 2 });
    let mut streams = Vec::new();
    for _ in 0..40 {
        streams.push(open(router.addr, post("/v1/completions", STREAM)).await);
    }
    assert_eq!(status(&router).await["reservations"], 40);
    drop(streams);
    until("the engine to cancel its streams", || {
        engine.cancelled.load(Ordering::SeqCst) == 80
    })
    .await;
    nothing_is_reserved(&router).await;
    assert_eq!(
        metric(router.addr, "cairn_router_streams_ended_total{reason=\"client_gone\"}").await,
        40.0
    );
}

/// All paths that are forwarded to engines, with a body for each.
const PATHS: [(&str, &str); 6] = [
    ("/v1/completions", WHOLE),
    ("/v1/completions", STREAM),
    (
        "/v1/chat/completions",
        r#"{"model":"m","messages":[{"role":"user","content":"hi"}]}"#,
    ),
    (
        "/v1/chat/completions",
        r#"{"model":"m","messages":[{"role":"user","content":"hi"}],"stream":true}"#,
    ),
    ("/v1/embeddings", r#"{"model":"m","input":"hi"}"#),
    ("/invocations", WHOLE),
];

#[tokio::test]
async fn requests_of_every_path_are_balanced_by_load() {
    let engines = [
        Engine::start("m").await,
        Engine::start("m").await,
        Engine::start("m").await,
        Engine::start("m").await,
    ];
    let router = router(config(&engines.each_ref())).await;
    for engine in &engines {
        engine.set(Mode::Hang);
    }
    let running = || engines.iter().map(|e| e.running.load(Ordering::SeqCst)).sum::<usize>();
    for (path, body) in PATHS {
        let before = engines.each_ref().map(|engine| engine.seen().len());
        let mut requests = Vec::new();
        for _ in 0..40 {
            let at = router.addr;
            requests.push(tokio::spawn(async move { open(at, post(path, body)).await }));
        }
        until("requests at the engines", || running() == 40).await;
        let after = engines.each_ref().map(|engine| engine.seen().len());
        for (then, now) in before.iter().zip(&after) {
            assert!(now - then >= 5, "{path}: {before:?}, then {after:?}");
        }
        assert_eq!(status(&router).await["reservations"], 40, "{path}");
        for request in requests {
            request.abort();
        }
        until("the engines to cancel their requests", || running() == 0).await;
        nothing_is_reserved(&router).await;
    }
}

#[tokio::test]
async fn health_checks_and_registrations_do_not_change_load() {
    let cluster = TestCluster::start(2).await;
    let router = cluster.router().await;
    for engine in &cluster.engines {
        engine.set(Mode::Hold { after: 1 });
    }
    let mut streams = Vec::new();
    for _ in 0..20 {
        streams.push(open(router.addr, post("/v1/completions", STREAM)).await);
    }
    cluster
        .index
        .register(&Engine::start("m").await.url(), Role::Both, 0, 1);
    let checks = Instant::now();
    // More than three check intervals.
    until("three health checks", || checks.elapsed() > Duration::from_millis(350)).await;
    let own: u64 = status(&router).await["workers"]
        .as_array()
        .unwrap()
        .iter()
        .map(|worker| worker["own_requests"].as_u64().unwrap())
        .sum();
    assert_eq!(own, 20);
    drop(streams);
    nothing_is_reserved(&router).await;
}

#[tokio::test]
async fn broken_stream_ends_with_error_event_and_is_not_retried() {
    let engines = [Engine::start("m").await, Engine::start("m").await];
    let router = router(config(&[&engines[0], &engines[1]])).await;
    for engine in &engines {
        engine.set(Mode::Break { after: 4 });
    }
    let response = send(router.addr, post("/v1/completions", STREAM)).await;
    assert_eq!(response.status, 200);
    let events: Vec<_> = response.body.split("\n\n").filter(|e| !e.is_empty()).collect();
    assert_eq!(events.len(), 5, "{}", response.body);
    let error: serde_json::Value = serde_json::from_str(events[4].strip_prefix("data: ").unwrap()).unwrap();
    assert_eq!(error["error"]["code"], "upstream_cut");
    assert_eq!(engines.iter().map(|e| e.seen().len()).sum::<usize>(), 1);
    assert_eq!(
        metric(router.addr, "cairn_router_streams_ended_total{reason=\"upstream_cut\"}").await,
        1.0
    );
    nothing_is_reserved(&router).await;
}

#[tokio::test]
async fn failure_before_the_first_byte_is_retried_elsewhere() {
    let engines = [Engine::start("m").await, Engine::start("m").await];
    let router = router(config(&[&engines[0], &engines[1]])).await;
    engines[0].set(Mode::Break { after: 0 });
    for i in 0..10 {
        let body = if i % 2 == 0 { STREAM } else { WHOLE };
        let response = send(router.addr, post("/v1/completions", body)).await;
        assert_eq!(response.status, 200);
        assert!(
            response.body.contains("[DONE]") || response.body.contains("hello"),
            "{}",
            response.body
        );
    }
    nothing_is_reserved(&router).await;
}

#[tokio::test]
async fn dead_engine_is_replaced_and_second_failure_is_final() {
    let cluster = TestCluster::start(3).await;
    let prompt = tokens(1, 2000);
    cluster.index.store(&cluster.workers[0], &prompt, "");
    let router = cluster.router().await;
    cluster.engines[0].kill();
    let asked = Watch::start();
    for _ in 0..10 {
        let response = send(router.addr, post("/v1/completions", token_body(&prompt))).await;
        assert_eq!(response.status, 200, "{response:?}");
    }
    asked.within(Duration::from_secs(5), "ten answers");
    assert_eq!(cluster.counts().iter().sum::<usize>(), 10);
    cluster.engines[1].set(Mode::Break { after: 0 });
    cluster.engines[2].set(Mode::Break { after: 0 });
    let before: usize = cluster.counts().iter().sum();
    let response = send(router.addr, post("/v1/completions", WHOLE)).await;
    assert_eq!(
        (response.status.as_u16(), response.error_code().as_str()),
        (502, "engine_failed")
    );
    assert!(
        cluster.counts().iter().sum::<usize>() - before <= 2,
        "a request was attempted more than twice"
    );
    nothing_is_reserved(&router).await;
}

#[tokio::test]
async fn overload_is_retried_and_reported_if_all_engines_have_it() {
    let engines = [Engine::start("m").await, Engine::start("m").await];
    let router = router(config(&[&engines[0], &engines[1]])).await;
    engines[0].set(Mode::Status(503));
    for _ in 0..6 {
        assert_eq!(send(router.addr, post("/v1/completions", WHOLE)).await.status, 200);
    }
    engines[1].set(Mode::Status(429));
    let response = send(router.addr, post("/v1/completions", WHOLE)).await;
    assert!(matches!(response.status.as_u16(), 429 | 503), "{response:?}");
    let health = status(&router).await;
    assert!(
        health["workers"]
            .as_array()
            .unwrap()
            .iter()
            .all(|w| w["health"] == "healthy")
    );
    nothing_is_reserved(&router).await;
}

#[tokio::test]
async fn error_response_of_an_engine_is_relayed_unchanged() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    for status in [400u16, 404, 422, 500] {
        engine.set(Mode::Status(status));
        let response = send(router.addr, post("/v1/completions", WHOLE)).await;
        assert_eq!(
            (response.status.as_u16(), response.json()["error"]["message"].as_str()),
            (status, Some("scripted error"))
        );
    }
}

#[tokio::test]
async fn restarted_engine_gets_requests_again() {
    let mut first = Engine::start("m").await;
    let second = Engine::start("m").await;
    let router = router(config(&[&first, &second])).await;
    let addr = first.addr;
    first.kill();
    for _ in 0..8 {
        assert_eq!(send(router.addr, post("/v1/completions", WHOLE)).await.status, 200);
    }
    first = Engine::start_at(addr.port(), "m").await;
    let deadline = tokio::time::Instant::now() + BOUND;
    while first.seen().is_empty() {
        assert!(
            tokio::time::Instant::now() < deadline,
            "the restarted engine gets no requests"
        );
        assert_eq!(send(router.addr, post("/v1/completions", WHOLE)).await.status, 200);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn drain_finishes_streams_and_rejects_new_requests() {
    let engine = Engine::start("m").await;
    let router = router(Config {
        drain_grace_ms: 20_000,
        ..config(&[&engine])
    })
    .await;
    let at = router.addr;
    engine.set(Mode::Hold { after: 1 });
    let mut streams = Vec::new();
    for _ in 0..50 {
        streams.push(open(at, post("/v1/completions", STREAM)).await);
    }
    assert_eq!(metric(at, "cairn_router_ready").await, 1.0);
    let stopping = tokio::spawn(router.stop());
    let deadline = tokio::time::Instant::now() + BOUND;
    while send(at, get("/ready")).await.status != 503 {
        assert!(tokio::time::Instant::now() < deadline);
    }
    assert_eq!(send(at, get("/live")).await.status, 200);
    assert_eq!(metric(at, "cairn_router_ready").await, 0.0);
    let response = send(at, post("/v1/completions", WHOLE)).await;
    assert_eq!(
        (response.status.as_u16(), response.error_code().as_str()),
        (503, "draining")
    );
    assert!(!stopping.is_finished());
    engine.release();
    for stream in streams {
        let body = tokio::time::timeout(BOUND, stream.into_body().collect())
            .await
            .unwrap()
            .unwrap()
            .to_bytes();
        assert!(body.ends_with(b"data: [DONE]\n\n"));
    }
    tokio::time::timeout(BOUND, stopping)
        .await
        .expect("the drain didn't end with the last stream")
        .unwrap();
}
