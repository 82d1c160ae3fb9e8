//! Trace propagation, the access log, and secrets that must not appear in logs, metrics or recorded decisions.

use std::io::Write;
use std::sync::{Arc, LazyLock};

use cairn_router::Config;
use cairn_testkit::engine::{Engine, Mode};
use cairn_testkit::http::{With, get, ok, post, scrape, send};
use parking_lot::Mutex;

use super::{config, router};

pub static LOGS: LazyLock<Arc<Mutex<Vec<u8>>>> = LazyLock::new(Arc::default);

struct Sink;

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        LOGS.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn valid_trace_is_continued_and_engines_get_no_other_one() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    let request_with = async |traceparent: Option<&str>| {
        let mut request = post("/v1/completions", r#"{"model":"m","prompt":"hi"}"#);
        if let Some(value) = traceparent {
            request.headers_mut().insert("traceparent", value.parse().unwrap());
        }
        ok(router.addr, request).await;
        let headers = engine.seen().last().unwrap().headers.clone();
        headers
            .get("traceparent")
            .map(|value| value.to_str().unwrap().to_string())
    };
    let caller = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let sent = request_with(Some(caller)).await.unwrap();
    assert_eq!(&sent[..36], &caller[..36]);
    assert!(sent.ends_with("-01"), "the caller's sampling decision must be kept");
    let unsampled = request_with(Some("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00")).await;
    assert!(unsampled.unwrap().ends_with("-00"));
    // An engine takes a context that isn't sampled for the caller's decision, and records nothing.
    for bad in [
        None,
        Some("00-zzz"),
        Some("00-00000000000000000000000000000000-00f067aa0ba902b7-01"),
    ] {
        assert_eq!(request_with(bad).await, None, "{bad:?}");
    }
}

/// Writes all logs to [`LOGS`], for the whole process, because the router uses separate threads.
pub fn capture_logs() {
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::TRACE)
        .with_ansi(false)
        .with_writer(|| Sink)
        .finish();
    // Fails if another test has set the subscriber.
    let _ = tracing::subscriber::set_global_default(subscriber);
}

#[tokio::test]
async fn only_attempts_on_further_engines_count_as_retries() {
    capture_logs();
    let engines = Engine::several::<2>("m").await;
    for (used, mode, status, retries) in [
        (1, Mode::Break { after: 0 }, 502_u16, 0),
        (1, Mode::Status(503), 429, 0),
        (2, Mode::Break { after: 0 }, 502, 1),
        (2, Mode::Status(503), 429, 1),
    ] {
        let used: Vec<&Engine> = engines[..used].iter().collect();
        let router = router(Config {
            access_log: true,
            ..config(&used)
        })
        .await;
        used.iter().for_each(|engine| engine.set(mode.clone()));
        let id = format!("retries-{status}-{}", used.len());
        let request = post("/v1/completions", r#"{"model":"m","prompt":"hi"}"#).with("x-request-id", &id);
        assert_eq!(send(router.addr, request).await.status, status, "{id}");
        let logs = String::from_utf8_lossy(&LOGS.lock()).into_owned();
        let is_its = |line: &&str| line.contains("cairn_router::access") && line.contains(&id);
        let line = logs.lines().find(is_its).unwrap();
        assert!(line.contains(&format!(" retries={retries}")), "{line}");
        let counted = scrape(router.addr, "cairn_router_retries_total").await;
        assert_eq!(counted, f64::from(retries), "{id}");
        router.stop().await;
        let healthy = Mode::Respond { chunks: 3 };
        used.iter().for_each(|engine| engine.set(healthy.clone()));
    }
}

#[tokio::test]
async fn request_contents_reach_no_log_metric_or_record() {
    capture_logs();
    let engines = Engine::several::<2>("m").await;
    let router = router(Config {
        allow_policy_header: true,
        ..config(&[&engines[0], &engines[1]])
    })
    .await;
    let canary = "cAnArY-9f3b";
    let request_with = async |body: String| {
        let request = post("/v1/chat/completions", body).with("authorization", &format!("Bearer key-{canary}"));
        send(router.addr, request).await.status.as_u16()
    };
    let body = |stream: bool| {
        serde_json::json!({
            "model": "m", "stream": stream, "cache_salt": format!("salt-{canary}"),
            "messages": [{"role": "user", "content": format!("prompt {canary}")}],
            "tools": [{"type": "function", "function": {"name": "f", "parameters": {"x": format!("tool {canary}")}}}],
        })
        .to_string()
    };
    assert_eq!(request_with(body(false)).await, 200);
    assert_eq!(request_with(body(true)).await, 200);
    engines[0].set(Mode::Break { after: 0 });
    engines[1].set(Mode::Break { after: 0 });
    assert_eq!(request_with(body(true)).await, 502);
    engines[0].set(Mode::Break { after: 2 });
    engines[1].set(Mode::Break { after: 2 });
    request_with(body(true)).await;
    engines[0].set(Mode::Status(400));
    engines[1].set(Mode::Status(400));
    request_with(body(true)).await;
    assert_eq!(
        request_with(format!("{{\"model\":\"m\",\"messages\":[\"{canary}\"")).await,
        400
    );
    assert_eq!(
        request_with(format!("{{\"model\":\"x-{canary}\",\"messages\":[]}}")).await,
        404
    );
    for path in ["/metrics", "/cairn/status", "/cairn/decisions?limit=100"] {
        let response = ok(router.addr, get(path)).await;
        assert!(!response.body.contains(canary), "{path} contains a secret");
    }
    let logs = String::from_utf8_lossy(&LOGS.lock()).into_owned();
    assert!(logs.contains("router.request"), "the log has no spans of the router");
    let leaked = logs
        .lines()
        .find(|line| line.contains(canary))
        .map(|line| line.replace(canary, "<canary>"));
    assert_eq!(leaked, None, "a log line contains a secret");
}
