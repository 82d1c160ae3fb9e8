//! Engines that fail, clients that disconnect and a router that shuts down, at every stage of a request.

use cairn_index::Role;
use cairn_router::{Config, Running};
use cairn_testkit::engine::{Engine, Mode};
use cairn_testkit::http::{get, ok, open, post, read, scrape, send};
use cairn_testkit::index::Index;
use cairn_testkit::{bounded, eventually};

use super::cluster::{TestCluster, status, status_when, token_body, tokens, workers};
use super::{config, router};

pub const STREAM: &str = r#"{"model":"m","prompt":"hi","stream":true}"#;
pub const WHOLE: &str = r#"{"model":"m","prompt":"hi"}"#;

pub async fn nothing_is_reserved(router: &Running) {
    status_when(router, |status| status["reservations"] == 0 && status["in_flight"] == 0).await;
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
    eventually("requests at the engine", async || engine.running() == 40).await;
    assert_eq!(status(&router).await["reservations"], 40);
    for request in requests {
        request.abort();
    }
    eventually("the engine to cancel its requests", async || engine.cancelled() == 40).await;
    nothing_is_reserved(&router).await;

    engine.set(Mode::Hold { after: 2 });
    let mut streams = Vec::new();
    for _ in 0..40 {
        streams.push(open(router.addr, post("/v1/completions", STREAM)).await);
    }
    assert_eq!(status(&router).await["reservations"], 40);
    drop(streams);
    eventually("the engine to cancel its streams", async || engine.cancelled() == 80).await;
    nothing_is_reserved(&router).await;
    assert_eq!(
        scrape(router.addr, "cairn_router_streams_ended_total{reason=\"client_gone\"}").await,
        40.0
    );
}

#[tokio::test]
async fn retry_goes_to_an_engine_that_joined_during_the_first_attempt() {
    // If the first engine is only configured, the registration of the second engine also changes the pool.
    for is_registered in [true, false] {
        let (index, [first, second]) = (Index::start().await, Engine::several::<2>("m").await);
        if is_registered {
            index.register(&first.url(), Role::Both, 0, 1);
        }
        let mut config = config(&[&first]);
        config.index = vec![index.url()];
        let router = router(config).await;
        first.set(Mode::Hang);
        let response = tokio::spawn(ok(router.addr, post("/v1/completions", WHOLE)));
        eventually("the first attempt", async || first.running() == 1).await;
        index.register(&second.url(), Role::Both, 0, 1);
        status_when(&router, |status| workers(status).count() == 2).await;
        first.kill();
        response.await.unwrap();
        assert_eq!(second.seen().len(), 1);
        nothing_is_reserved(&router).await;
    }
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
    let engines = Engine::several::<4>("m").await;
    let router = router(config(&engines.each_ref())).await;
    for engine in &engines {
        engine.set(Mode::Hang);
    }
    let running = || engines.iter().map(|e| e.running()).sum::<usize>();
    for (path, body) in PATHS {
        let before = engines.each_ref().map(|engine| engine.seen().len());
        let mut requests = Vec::new();
        for _ in 0..40 {
            let at = router.addr;
            requests.push(tokio::spawn(async move { open(at, post(path, body)).await }));
        }
        eventually("requests at the engines", async || running() == 40).await;
        let after = engines.each_ref().map(|engine| engine.seen().len());
        for (then, now) in before.iter().zip(&after) {
            assert!(now - then >= 5, "{path}: {before:?}, then {after:?}");
        }
        assert_eq!(status(&router).await["reservations"], 40, "{path}");
        for request in requests {
            request.abort();
        }
        eventually("the engines to cancel their requests", async || running() == 0).await;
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
    cluster.engines[0].polled("/health", 4).await;
    let status = status_when(&router, |status| workers(status).count() == 3).await;
    let own: u64 = workers(&status).map(|w| w["own_requests"].as_u64().unwrap()).sum();
    assert_eq!(own, 20);
    drop(streams);
    nothing_is_reserved(&router).await;
}

#[tokio::test]
async fn broken_stream_ends_with_error_event_and_is_not_retried() {
    let engines = Engine::several::<2>("m").await;
    let router = router(config(&[&engines[0], &engines[1]])).await;
    for engine in &engines {
        engine.set(Mode::Break { after: 4 });
    }
    let response = ok(router.addr, post("/v1/completions", STREAM)).await;
    let events: Vec<_> = response.body.split("\n\n").filter(|e| !e.is_empty()).collect();
    assert_eq!(events.len(), 5, "{}", response.body);
    let error: serde_json::Value = serde_json::from_str(events[4].strip_prefix("data: ").unwrap()).unwrap();
    assert_eq!(error["error"]["code"], "upstream_cut");
    assert_eq!(engines.iter().map(|e| e.seen().len()).sum::<usize>(), 1);
    assert_eq!(
        scrape(router.addr, "cairn_router_streams_ended_total{reason=\"upstream_cut\"}").await,
        1.0
    );
    nothing_is_reserved(&router).await;
}

#[tokio::test]
async fn failure_before_the_first_byte_is_retried_elsewhere() {
    let engines = Engine::several::<2>("m").await;
    let router = router(config(&[&engines[0], &engines[1]])).await;
    engines[0].set(Mode::Break { after: 0 });
    for i in 0..10 {
        let body = if i % 2 == 0 { STREAM } else { WHOLE };
        let response = ok(router.addr, post("/v1/completions", body)).await;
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
    let mut config = cluster.config();
    // The test hangs if a request waits for the dead engine, or for the next health check.
    (config.connect_timeout_ms, config.health_check_interval_ms) = (3_600_000, 3_600_000);
    let router = cluster.router_with(config).await;
    cluster.engines[0].kill();
    for _ in 0..10 {
        ok(router.addr, post("/v1/completions", token_body(&prompt))).await;
    }
    assert_eq!(cluster.counts().iter().sum::<usize>(), 10);
    cluster.engines[1].set(Mode::Break { after: 0 });
    cluster.engines[2].set(Mode::Break { after: 0 });
    let before: usize = cluster.counts().iter().sum();
    let response = send(router.addr, post("/v1/completions", WHOLE)).await;
    response.assert_error(502, "engine_failed");
    assert!(
        cluster.counts().iter().sum::<usize>() - before <= 2,
        "a request was attempted more than twice"
    );
    nothing_is_reserved(&router).await;
}

#[tokio::test]
async fn overload_is_retried_and_reported_if_all_engines_have_it() {
    let engines = Engine::several::<2>("m").await;
    let router = router(config(&[&engines[0], &engines[1]])).await;
    engines[0].set(Mode::Status(503));
    for _ in 0..6 {
        ok(router.addr, post("/v1/completions", WHOLE)).await;
    }
    engines[1].set(Mode::Status(429));
    let response = send(router.addr, post("/v1/completions", WHOLE)).await;
    assert!(matches!(response.status.as_u16(), 429 | 503), "{response:?}");
    let health = status(&router).await;
    assert!(workers(&health).all(|w| w["health"] == "healthy"));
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
        ok(router.addr, post("/v1/completions", WHOLE)).await;
    }
    first = Engine::start_at(addr.port(), "m").await;
    eventually("a request at the restarted engine", async || {
        ok(router.addr, post("/v1/completions", WHOLE)).await;
        !first.seen().is_empty()
    })
    .await;
}

#[tokio::test]
async fn drain_finishes_streams_and_rejects_new_requests() {
    let engine = Engine::start("m").await;
    let router = router(Config {
        drain_grace_ms: 3_600_000,
        ..config(&[&engine])
    })
    .await;
    let at = router.addr;
    engine.set(Mode::Hold { after: 1 });
    let mut streams = Vec::new();
    for _ in 0..50 {
        streams.push(open(at, post("/v1/completions", STREAM)).await);
    }
    assert_eq!(scrape(at, "cairn_router_ready").await, 1.0);
    let stopping = tokio::spawn(router.stop());
    eventually("the drain", async || send(at, get("/readyz")).await.status == 503).await;
    ok(at, get("/livez")).await;
    assert_eq!(scrape(at, "cairn_router_ready").await, 0.0);
    let response = send(at, post("/v1/completions", WHOLE)).await;
    response.assert_error(503, "draining");
    assert!(!stopping.is_finished());
    engine.release();
    for stream in streams {
        assert!(read(stream).await.body.ends_with("data: [DONE]\n\n"));
    }
    bounded("the end of the drain", stopping).await.unwrap();
}
