//! Metrics, the console's table and the access log agree about each pool and class.

use cairn_router::Running;
use cairn_testkit::engine::{Engine, Mode};
use cairn_testkit::eventually;
use cairn_testkit::http::{With, get, json_when, ok, open, post, scrape, send};
use serde_json::{Value, json};

use super::targets::TTFT;
use super::traces::{LOGS, capture_logs};
use super::{config, router};

const STREAMED: &str = r#"{"model":"m","prompt":"hi","stream":true}"#;

async fn with_classes(engines: &[&Engine]) -> Running {
    capture_logs();
    let mut config = config(engines);
    config.access_log = true;
    config.queue = toml::from_str(
        "trust_headers = true\ntarget_ttft_ms = 3600000\nclasses = { voice = 10, batch = -10 }\n\
         class_targets.batch.target_ttft_ms = 0",
    )
    .unwrap();
    router(config).await
}

/// The console's rows, once they have this number of requests.
async fn rows(router: &Running, requests: u64) -> Vec<Value> {
    let rows = |page: &Value| page["rows"].as_array().unwrap().clone();
    let has_all = |page: &Value| {
        rows(page)
            .iter()
            .filter_map(|row| row["requests"].as_u64())
            .sum::<u64>()
            == requests
    };
    rows(&json_when(router.addr, "/cairn/traffic", has_all).await)
}

/// A number in a request's access log line.
async fn logged(id: &str, field: &str) -> Option<f64> {
    let find = || {
        let logs = String::from_utf8_lossy(&LOGS.lock()).into_owned();
        let is_its = |line: &&str| line.contains("cairn_router::access") && line.contains(&format!("=\"{id}\""));
        logs.lines().find(is_its).map(str::to_owned)
    };
    eventually("the access log line", async || find().is_some()).await;
    let line = find()?;
    let (_, rest) = line.split_once(&format!(" {field}="))?;
    rest.split(' ').next()?.parse().ok()
}

#[tokio::test]
async fn each_class_has_its_own_figures() {
    let engine = Engine::start("m").await;
    let router = with_classes(&[&engine]).await;
    let request = |id: &str| post("/v1/completions", STREAMED).with("x-request-id", id);
    ok(router.addr, request("own-default")).await;
    ok(router.addr, request("own-batch").with("x-cairn-class", "batch")).await;
    let unknown_objective = request("own-unknown").with("x-llm-d-inference-objective", "cAnArY");
    ok(router.addr, unknown_objective).await;
    send(
        router.addr,
        post("/v1/completions", r#"{"model":"cAnArY","prompt":"hi"}"#),
    )
    .await;
    engine.set(Mode::Status(503));
    send(router.addr, request("own-voice").with("x-cairn-class", "voice")).await;

    let rows = rows(&router, 5).await;
    let brief = |row: &Value| {
        let keys = [
            "pool",
            "class",
            "is_batch",
            "requests",
            "failed",
            "slo_requests",
            "slo_met",
        ];
        json!(keys.map(|key| &row[key]))
    };
    assert_eq!(
        rows.iter().map(brief).collect::<Value>(),
        json!([
            ["", "", false, 1, 0, 0, 0],
            ["m", "batch", true, 1, 0, 0, 0],
            ["m", "default", false, 2, 0, 2, 2],
            ["m", "voice", false, 1, 1, 1, 0],
        ])
    );
    let output_tokens = logged("own-batch", "output_tokens").await.unwrap();
    assert_eq!(rows[1]["output_tokens"].as_f64(), Some(output_tokens));
    for (series, expected) in [
        (
            r#"target_requests_total{outcome="unserved",pool="m",class="voice"}"#,
            1.0,
        ),
        (r#"failed_requests_total{class="voice"}"#, 1.0),
        (r#"input_tokens_total{class="voice"}"#, 0.0),
        (r#"ttft_seconds_count{pool="m",class="default"}"#, 2.0),
        (r#"response_seconds_count{pool="m",class="batch"}"#, 1.0),
        (r#"output_tokens_total{class="batch"}"#, output_tokens),
        (r#"batch_class{class="batch"}"#, 1.0),
        ("batch_class", 1.0),
        (r#"ttft_slo_seconds{pool="m",class="default"}"#, 3_600.0),
    ] {
        let found = scrape(router.addr, &format!("cairn_router_{series}")).await;
        assert_eq!(found, expected, "{series}");
    }
    for (metric, field) in [("ttft", "first_token_ms"), ("response", "duration_ms")] {
        let sum = scrape(
            router.addr,
            &format!("cairn_router_{metric}_seconds_sum{{class=\"batch\"}}"),
        )
        .await;
        let ms = logged("own-batch", field).await.unwrap();
        assert!((sum * 1e3 - ms).abs() < 0.002, "{metric}: {sum} s, {ms} ms");
    }
    assert!(!ok(router.addr, get("/metrics")).await.body.contains("cAnArY"));
}

#[tokio::test]
async fn retried_request_counts_once_and_from_its_arrival() {
    let engines = [Engine::start("m").await, Engine::start("m").await];
    let router = with_classes(&[&engines[0], &engines[1]]).await;
    for engine in &engines {
        engine.set(Mode::Hang);
    }
    let request = post("/v1/completions", STREAMED).with("x-request-id", "own-retried");
    let client = tokio::spawn(send(router.addr, request.with(TTFT, "20")));
    let first = || engines.iter().position(|engine| !engine.seen().is_empty());
    eventually("an engine has the request", async || first().is_some()).await;
    let first = first().unwrap();
    // The SLO passes.
    tokio::time::sleep(std::time::Duration::from_millis(25)).await;
    engines[1 - first].set(Mode::default());
    engines[first].kill();
    assert_eq!(client.await.unwrap().status, 200);

    let row = &rows(&router, 1).await[0];
    assert_eq!(
        json!([row["failed"], row["slo_requests"], row["slo_met"]]),
        json!([0, 1, 0])
    );
    let retried = logged("own-retried", "retried_after_ms").await.unwrap();
    let ttft = logged("own-retried", "first_token_ms").await.unwrap();
    assert!(25.0 <= retried && retried <= ttft, "{retried} {ttft}");
    assert!(
        (row["ttft_p95_ms"].as_f64().unwrap() / ttft - 1.0).abs() < 0.25,
        "{row}"
    );
}

#[tokio::test]
async fn tokens_of_an_abandoned_stream_count() {
    let engine = Engine::start("m").await;
    let router = with_classes(&[&engine]).await;
    engine.set(Mode::Hold { after: 1 });
    let request = post("/v1/completions", STREAMED).with("x-request-id", "own-left");
    let response = open(router.addr, request).await;
    eventually("the first token", async || {
        scrape(router.addr, "cairn_router_ttft_seconds_count").await > 0.0
    })
    .await;
    drop(response);
    let row = &rows(&router, 1).await[0];
    let counted = logged("own-left", "counted_output_tokens").await;
    assert!(
        counted >= Some(1.0) && row["output_tokens"].as_f64() == counted,
        "{row}"
    );
    assert_eq!(json!([row["failed"], row["duration_p50_ms"]]), json!([0, null]));
}
