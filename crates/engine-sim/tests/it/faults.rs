//! Tests of fault injection and client disconnects.

use cairn_engine_sim::{Running, start};
use cairn_testkit::{eventually, http};
use serde_json::{Value, json};

use crate::client::{call, complete, get, instant, post, replayed};

async fn inject(engine: &Running, name: &str, body: Value) {
    let (status, response) = post(engine, &format!("/sim/{name}"), &body).await;
    assert_eq!(status, 200, "{response}");
}

async fn state(engine: &Running) -> Value {
    serde_json::from_str(&get(engine, "/sim/state").await.1).unwrap()
}

#[tokio::test]
async fn restart_clears_cache_and_keeps_ports() {
    let mut config = instant();
    config.seed = 0;
    let engine = start(config).await.unwrap();
    complete(&engine, 1, 40).await;
    assert_eq!(complete(&engine, 1, 40).await, 32);
    let (before, endpoints) = (state(&engine).await, engine.events());
    inject(&engine, "restart", json!({})).await;
    let after = state(&engine).await;
    assert_ne!(before["engine_id"], after["engine_id"]);
    assert!(after["started"].as_f64() > before["started"].as_f64());
    assert_eq!(
        (after["ranks"][0]["next_seq"].as_u64(), engine.events()),
        (Some(0), endpoints)
    );
    assert_eq!(replayed(&engine, 0).await, Vec::<u64>::new());
    assert_eq!(complete(&engine, 1, 40).await, 0);
    assert_eq!(replayed(&engine, 0).await, [0]);
    engine.stop().await;
}

#[tokio::test]
async fn replay_has_dropped_batches_unless_from_replay_is_set() {
    let engine = start(instant()).await.unwrap();
    inject(&engine, "drop_events", json!({"batches": 2})).await;
    for seed in 0..3 {
        complete(&engine, seed, 40).await;
    }
    assert_eq!(replayed(&engine, 0).await, [0, 1, 2]);
    inject(&engine, "drop_events", json!({"batches": null, "from_replay": true})).await;
    complete(&engine, 3, 40).await;
    inject(&engine, "clear", json!({})).await;
    complete(&engine, 4, 40).await;
    assert_eq!(replayed(&engine, 0).await, [0, 1, 2, 4]);
    assert_eq!(state(&engine).await["ranks"][0]["dropped_batches"], 3);
    inject(&engine, "lose_replay", json!({})).await;
    eventually("the empty replay buffer", async || {
        replayed(&engine, 0).await.is_empty()
    })
    .await;
    engine.stop().await;
}

#[tokio::test]
async fn unavailable_and_cut_streams_apply_the_given_times() {
    let engine = start(instant()).await.unwrap();
    inject(&engine, "unavailable", json!({"requests": 2})).await;
    let body = json!({"prompt": "a", "max_tokens": 8});
    assert_eq!(post(&engine, "/v1/completions", &body).await.0, 503);
    assert_eq!(get(&engine, "/health").await.0, 503);
    assert_eq!(post(&engine, "/v1/completions", &body).await.0, 200);
    inject(&engine, "cut_streams", json!({"after_chunks": 2})).await;
    let stream = json!({"prompt": "a", "max_tokens": 8, "stream": true}).to_string();
    // The connection may break before the head of the response has left.
    let mut connection = http::connect(engine.http).await;
    let request = http::post("/v1/completions", stream.clone());
    if let Ok(response) = connection.send_request(request).await {
        let aborted = http::read(response).await.body;
        assert!(aborted.matches("data: ").count() <= 2 && !aborted.contains("[DONE]"));
    }
    let (_, complete) = call(&engine, http::post("/v1/completions", stream)).await;
    assert!(complete.ends_with("data: [DONE]\n\n"));
    assert_eq!(post(&engine, "/sim/nonsense", &json!({})).await.0, 404);
    assert_eq!(post(&engine, "/sim/slow", &json!({"factor": -1})).await.0, 400);
    engine.stop().await;
}

#[tokio::test]
async fn hung_scheduler_serves_health_but_no_completions() {
    let engine = start(instant()).await.unwrap();
    inject(&engine, "hang", json!({"what": "core"})).await;
    assert_eq!(get(&engine, "/health").await.0, 200);
    let body = json!({"prompt": "a", "max_tokens": 2});
    let mut waiting = Box::pin(post(&engine, "/v1/completions", &body));
    let inside = http::json_when(engine.http, "/sim/state", |state| state["ranks"][0]["waiting"] == 1);
    tokio::select! {
        biased;
        _ = &mut waiting => panic!("the hung engine responded"),
        _ = inside => {}
    }
    inject(&engine, "clear", json!({})).await;
    assert_eq!(waiting.as_mut().await.0, 200);
    drop(waiting);
    engine.stop().await;
}

#[tokio::test]
async fn reset_and_sleep_clear_the_cache() {
    let engine = start(instant()).await.unwrap();
    complete(&engine, 1, 40).await;
    let (status, done) = post(&engine, "/reset_prefix_cache", &json!({})).await;
    assert_eq!((status, done["success"].as_bool()), (200, Some(true)));
    assert_eq!(replayed(&engine, 0).await, [0]);
    assert_eq!(complete(&engine, 1, 40).await, 0);
    assert_eq!(post(&engine, "/sleep", &json!({})).await.0, 200);
    assert!(get(&engine, "/is_sleeping").await.1.contains("true"));
    let offloaded = r#"vllm:engine_sleep_state{sleep_state="weights_offloaded"}"#;
    assert_eq!(http::scrape(engine.http, offloaded).await, 1.0);
    assert_eq!(post(&engine, "/wake_up", &json!({})).await.0, 200);
    assert_eq!(complete(&engine, 1, 40).await, 0);
    engine.stop().await;
}

#[tokio::test]
async fn paused_engine_accepts_requests_and_answers_them_later() {
    let engine = start(instant()).await.unwrap();
    assert_eq!(post(&engine, "/pause", &json!({})).await.0, 200);
    assert!(get(&engine, "/is_paused").await.1.contains("true"));
    assert_eq!(get(&engine, "/health").await.0, 200);
    assert_eq!(get(&engine, "/ready").await.0, 503);
    let body = json!({"prompt": "a", "max_tokens": 2});
    let mut waiting = Box::pin(post(&engine, "/v1/completions", &body));
    let inside = http::json_when(engine.http, "/sim/state", |state| state["ranks"][0]["waiting"] == 1);
    tokio::select! {
        biased;
        _ = &mut waiting => panic!("the paused engine responded"),
        _ = inside => {}
    }
    assert_eq!(post(&engine, "/resume", &json!({})).await.0, 200);
    assert_eq!(waiting.as_mut().await.0, 200);
    drop(waiting);
    engine.stop().await;
}

#[tokio::test]
async fn client_disconnect_aborts_its_request() {
    let mut config = instant();
    config.timing.speed = 1.0;
    let engine = start(config).await.unwrap();
    let body = json!({"prompt": "a", "max_tokens": 20_000, "ignore_eos": true, "stream": true}).to_string();
    let stream = http::open(engine.http, http::post("/v1/completions", body)).await;
    http::json_when(engine.http, "/sim/state", |state| state["ranks"][0]["running"] == 1).await;
    drop(stream);
    eventually("the aborted request", || async {
        let state = state(&engine).await;
        (state["ranks"][0]["aborted"] == 1 && state["ranks"][0]["running"] == 0).then_some(())
    })
    .await;
    engine.stop().await;
}
