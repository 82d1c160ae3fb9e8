//! Relaying of responses, and the names of models.

use cairn_testkit::engine::{Engine, Mode};
use cairn_testkit::http::{get, ok, post, send};

use super::cluster::{TestCluster, explain, tokens};
use super::{config, router};

#[tokio::test]
async fn responses_are_relayed_unchanged() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    let body = r#"{"model":"m",  "prompt":"hi", "n": 2, "unknown": {"x": [1]}}"#;
    let response = ok(router.addr, post("/v1/completions", body)).await;
    assert_eq!(response.json()["choices"][0]["text"], "hello");
    assert_eq!(engine.seen()[0].body, body);

    engine.set(Mode::Respond { chunks: 4 });
    let body = r#"{"model":"m","messages":[{"role":"user","content":"hi"}],"stream":true}"#;
    let response = send(router.addr, post("/v1/chat/completions", body)).await;
    assert_eq!(response.headers["content-type"], "text/event-stream; charset=utf-8");
    let events: Vec<_> = response.body.split("\n\n").filter(|e| !e.is_empty()).collect();
    assert_eq!(events.len(), 5, "{}", response.body);
    assert_eq!(events[4], "data: [DONE]");
    assert!(
        engine.seen()[1].body.contains("include_usage"),
        "the router didn't request the usage event"
    );
    router.stop().await;
}

#[tokio::test]
async fn models_are_listed_and_unknown_ones_rejected() {
    let engine = Engine::start("m").await;
    engine.state.lock().models.push(("adapter-1".into(), Some("m".into())));
    let router = router(config(&[&engine])).await;
    let list = send(router.addr, get("/v1/models")).await.json();
    let names: Vec<_> = list["data"]
        .as_array()
        .unwrap()
        .iter()
        .map(|m| m["id"].as_str().unwrap())
        .collect();
    assert_eq!(names, ["adapter-1", "m"]);
    let response = send(router.addr, post("/v1/completions", r#"{"model":"x","prompt":"hi"}"#)).await;
    response.assert_error(404, "model_not_found");
    ok(
        router.addr,
        post("/v1/completions", r#"{"model":"adapter-1","prompt":"hi"}"#),
    )
    .await;
}

#[tokio::test]
async fn all_names_of_a_model_share_its_cached_blocks() {
    let cluster = TestCluster::start(2).await;
    let prompt = tokens(1, 640);
    cluster.index.store(&cluster.workers[1], &prompt, "");
    let router = cluster.router().await;
    let names = ["m", "alias/of-m"];
    let body = |name: &str| serde_json::json!({"model": name, "prompt": prompt}).to_string();
    for name in names {
        let explained = explain(&router, body(name)).await;
        let credits: Vec<_> = explained["candidates"]
            .as_array()
            .unwrap()
            .iter()
            .map(|row| row["gpu_tokens"].as_u64().unwrap())
            .collect();
        assert_eq!(credits, [0, 624], "{name}");
    }
    for name in names {
        let response = ok(router.addr, post("/v1/completions", body(name))).await;
        assert_eq!(response.json()["model"], name);
    }
    assert_eq!(cluster.counts(), [0, 2]);
}
