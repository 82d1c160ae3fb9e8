//! The engine information that a trainer's router reports.

use cairn_router::Running;
use cairn_testkit::engine::Engine;
use cairn_testkit::http::{ok, post, send};
use serde_json::{Value, json};

use super::cluster::status_when;

async fn training_router(engine: &Engine) -> Running {
    let mut config = super::config(&[engine]);
    config.training.enabled = true;
    config.queue.wait_for_engine_ms = 60_000;
    super::router(config).await
}

fn finding<'a>(status: &'a Value, check: &str) -> Option<&'a Value> {
    let mut findings = status["findings"].as_array().unwrap().iter();
    findings.find(|finding| finding["check"] == check)
}

#[tokio::test]
async fn engine_that_starts_is_no_outage() {
    let [serving, starting] = Engine::several("m").await;
    starting.kill();
    let router = training_router(&serving).await;
    ok(
        router.addr,
        post("/workers", json!({"url": starting.url()}).to_string()),
    )
    .await;
    let status = status_when(&router, |status| finding(status, "health_check").is_some()).await;
    assert_eq!(finding(&status, "health_check").unwrap()["severity"], "warning");
    assert_eq!(finding(&status, "no_engine"), None);

    serving.kill();
    let status = status_when(&router, |status| finding(status, "no_engine").is_some()).await;
    let outage = finding(&status, "no_engine").unwrap();
    assert!(
        outage["pool"] == "m" && outage["problem"].to_string().contains("wait for up to 60 s"),
        "{outage}"
    );
}

#[tokio::test]
async fn abort_names_the_mode_that_vllm_lacks() {
    let engine = Engine::start("m").await;
    let router = training_router(&engine).await;
    let abort = || post("/abort_request", r#"{"abort_all":true}"#);
    ok(router.addr, abort()).await;
    engine.state.lock().missing.push("/abort_requests");
    let response = send(router.addr, abort()).await;
    assert!(
        response.status == 502 && response.body.contains("VLLM_SERVER_DEV_MODE=1"),
        "{response:?}"
    );
}
