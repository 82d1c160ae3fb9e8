//! SLOs in headers, and the outcomes in the access log and the list of decisions.

use std::net::SocketAddr;

use cairn_router::{Config, Running};
use cairn_testkit::engine::{Engine, Mode};
use cairn_testkit::eventually;
use cairn_testkit::http::{With, get, json_when, ok, open, post, scrape, send};
use http::HeaderValue;
use serde_json::{Value, json};

use super::traces::{LOGS, capture_logs};
use super::{config, router};

pub const TTFT: &str = "x-llm-d-slo-ttft-ms";
pub const TPOT: &str = "x-llm-d-slo-tpot-ms";
const STREAMED: &str = r#"{"model":"m","prompt":"hi","stream":true}"#;
const WHOLE: &str = r#"{"model":"m","prompt":"hi"}"#;
/// A target that every response meets.
const HOUR: &str = "3600000";

async fn trusting(engine: &Engine, change: impl FnOnce(&mut Config)) -> Running {
    capture_logs();
    let mut config = config(&[engine]);
    (config.access_log, config.queue.trust_headers) = (true, true);
    config.queue.classes = [("voice".to_owned(), 10), ("batch".to_owned(), -10)].into();
    change(&mut config);
    router(config).await
}

fn logs() -> String {
    String::from_utf8_lossy(&LOGS.lock()).into_owned()
}

/// A request's access log line from the class field on; empty without that field.
async fn logged(id: &str) -> String {
    let is_its = |line: &&str| line.contains("cairn_router::access") && line.contains(&format!("request_id=\"{id}\""));
    eventually("the access log line", async || logs().lines().any(|line| is_its(&line))).await;
    let logs = logs();
    let line = logs.lines().find(is_its).unwrap();
    line.find(" class=").map_or("", |at| line[at..].trim()).to_owned()
}

/// The SLOs of an ended request. The request's summary must have the same SLOs.
pub async fn listed(router: SocketAddr, id: &str) -> Value {
    let has_ended = |page: &Value| page["decisions"][0]["targets"]["ended"] == true;
    let mut page = json_when(router, &format!("/cairn/decisions?id={id}"), has_ended).await;
    let summaries = ok(router, get(&format!("/cairn/decisions?id={id}&summary=true"))).await;
    assert_eq!(
        summaries.json()["decisions"][0]["targets"],
        page["decisions"][0]["targets"]
    );
    assert_eq!(page["unsent"], json!([]));
    page["decisions"][0]["targets"].take()
}

#[tokio::test]
async fn invalid_target_counts_as_none_and_is_warned_of() {
    let engine = Engine::start("m").await;
    let router = trusting(&engine, |config| config.queue.target_tpot_ms = 70_000).await;
    let values: [&[u8]; 7] = [b"", b"-1", b"50ms", b"50, 60", b"1e300", b"5\xff", b"cAnArY-71"];
    for (at, value) in values.into_iter().enumerate() {
        let id = format!("invalid-{at}");
        let mut request = post("/v1/completions", STREAMED).with("x-request-id", &id);
        for name in ["x-slo-ttft-ms", TPOT] {
            request
                .headers_mut()
                .insert(name, HeaderValue::from_bytes(value).unwrap());
        }
        ok(router.addr, request).await;
        let targets = listed(router.addr, &id).await;
        assert_eq!(
            [&targets["ttft_ms"], &targets["tpot_ms"]],
            [&Value::Null, &json!(70_000)],
            "{id}"
        );
    }
    // No other test sends this name. A slow machine may get a second minute.
    let warnings = logs().matches("header=\"x-slo-ttft-ms\"").count();
    assert!((1..values.len()).contains(&warnings), "{warnings}");
    assert!(!logs().contains("cAnArY-71"));
}

#[tokio::test]
async fn log_and_decision_have_targets_class_and_outcome() {
    let engine = Engine::start("m").await;
    let router = trusting(&engine, |_| {}).await;
    let respond = Mode::default;
    for (id, mode, body, outcome) in [
        ("met-streamed", respond(), STREAMED, Some("in_time")),
        ("met-whole", respond(), WHOLE, Some("in_time")),
        ("own-mistake", Mode::Status(400), STREAMED, None),
        ("engine-busy", Mode::Status(503), WHOLE, Some("unserved")),
    ] {
        engine.set(mode);
        let request = post("/v1/completions", body).with("x-request-id", id);
        let request = request.with(TTFT, HOUR).with(TPOT, "60000, 60000");
        send(router.addr, request.with("x-cairn-class", "voice")).await;
        let field = outcome.map_or(String::new(), |outcome| format!(" target_outcome={outcome:?}"));
        let line = format!("class=10 class_name=\"voice\" target_ttft_ms=3600000 target_tpot_ms=60000{field}");
        assert_eq!(logged(id).await, line, "{id}");
        let expected = json!({
            "ttft_ms": 3_600_000, "tpot_ms": 60_000, "class": 10, "class_name": "voice", "ended": true, "outcome": outcome,
        });
        assert_eq!(listed(router.addr, id).await, expected, "{id}");
    }
    assert_eq!(scrape(router.addr, "cairn_router_target_requests_total").await, 3.0);
}

#[tokio::test]
async fn request_without_targets_has_only_its_class() {
    let engine = Engine::start("m").await;
    let router = trusting(&engine, |_| {}).await;
    ok(
        router.addr,
        post("/v1/completions", WHOLE).with("x-request-id", "untargeted"),
    )
    .await;
    assert_eq!(logged("untargeted").await, "class=0");
    let page = ok(router.addr, get("/cairn/decisions")).await.json();
    assert_eq!(page["decisions"][0].get("targets"), Some(&Value::Null));
}

#[tokio::test]
async fn client_that_leaves_has_an_outcome_once_its_token_is_late() {
    let engine = Engine::start("m").await;
    let router = trusting(&engine, |_| {}).await;
    let request = |id, body, target| {
        post("/v1/completions", body)
            .with("x-request-id", id)
            .with(TTFT, target)
    };

    engine.set(Mode::Hold { after: 1 });
    let response = open(router.addr, request("left-early", STREAMED, HOUR)).await;
    let page = ok(router.addr, get("/cairn/decisions?id=left-early")).await.json();
    assert_eq!(page["decisions"][0]["targets"]["ended"], false);
    drop(response);
    assert_eq!(logged("left-early").await, "class=0 target_ttft_ms=3600000");
    assert_eq!(listed(router.addr, "left-early").await["outcome"], Value::Null);

    engine.set(Mode::Hang);
    for (id, body, outcome) in [
        ("left-stream", STREAMED, "late_first_token"),
        ("left-whole", WHOLE, "unserved"),
    ] {
        let before = engine.seen().len();
        let client = tokio::spawn(send(router.addr, request(id, body, "1")));
        eventually("the engine has the request", async || engine.seen().len() > before).await;
        // The target passes.
        tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        client.abort();
        assert_eq!(
            logged(id).await,
            format!("class=0 target_ttft_ms=1 target_outcome={outcome:?}")
        );
        assert_eq!(listed(router.addr, id).await["outcome"], outcome);
    }
}

#[tokio::test]
async fn refused_request_is_listed_without_a_decision() {
    let engine = Engine::start("m").await;
    let router = trusting(&engine, |config| config.queue.wait_for_engine_ms = 60_000).await;
    engine.kill();
    eventually("no engine", async || {
        send(router.addr, get("/readyz")).await.status != 200
    })
    .await;
    let request = post("/v1/completions", STREAMED)
        .with("x-request-id", "shed")
        .with(TTFT, "1");
    let response = send(router.addr, request.with("x-llm-d-inference-objective", "batch")).await;
    response.assert_error(429, "deadline");
    let line = "class=-10 class_name=\"batch\" target_ttft_ms=1 target_outcome=\"unserved\"";
    assert_eq!(logged("shed").await, line);
    let page = ok(router.addr, get("/cairn/decisions?id=shed")).await.json();
    let unsent = &page["unsent"][0];
    assert_eq!(
        json!([
            page["decisions"],
            unsent["status"],
            unsent["code"],
            unsent["targets"]["outcome"]
        ]),
        json!([[], 429, "deadline", "unserved"])
    );
    let other = ok(router.addr, get("/cairn/decisions?id=other")).await.json();
    assert_eq!(other["unsent"], json!([]));
}
