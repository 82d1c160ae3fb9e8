//! Which requests and spans a real Jaeger gets.

use std::collections::BTreeSet;
use std::path::Path;

use cairn_testkit::eventually_blocking;
use serde_json::{Value, json};

use crate::support::jaeger::Jaeger;
use crate::support::{agent, post, prose, roles};
use crate::telemetry::chat;

/// The fields of all access log lines in JSON.
fn access_lines(log: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(log).unwrap();
    let lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let access = lines.filter(|line| line["target"] == "cairn_router::access");
    access.map(|mut line| line["fields"].take()).collect()
}

#[test]
#[ignore = "needs JAEGER_BIN"]
fn failed_and_slowest_requests_are_traced_at_ten_percent_sampling_needs_jaeger() {
    let jaeger = Jaeger::start();
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let (_engine, engine) = roles::engine(at, "engine", "[timing]\nspeed = 0.0\n");
    let config = format!(
        "access_log = true\n[[engine]]\nurl = \"{engine}\"\n\
         [telemetry]\notlp_endpoint = \"{}\"\nsample_ratio = 0.1\nlog_format = \"json\"\n",
        jaeger.otlp
    );
    let (process, router) = roles::router(at, 1, &config);
    let client = agent();
    for i in 0..1_000_u64 {
        let fails = i % 25 == 7;
        if fails {
            post(
                &format!("{engine}/sim/cut_streams"),
                &json!({"streams": 1, "after_chunks": 2}),
            );
        }
        let mut response = client
            .post(format!("{router}/v1/chat/completions"))
            .send_json(chat(&prose(i, 6), true))
            .unwrap();
        let text = response.body_mut().read_to_string().unwrap();
        assert_eq!(text.contains("\"error\""), fails, "{text}");
    }
    let lines = eventually_blocking("every request has an access log line", || {
        Some(access_lines(&process.log)).filter(|lines| lines.len() == 1_000)
    });
    let trace_of = |line: &Value| line["trace_id"].as_str().unwrap().to_owned();
    let failed = lines.iter().filter(|line| line["code"].is_string());
    let mut wanted: BTreeSet<String> = failed.map(trace_of).collect();
    assert_eq!(wanted.len(), 40);
    let mut by_duration: Vec<&Value> = lines.iter().collect();
    by_duration.sort_by(|a, b| {
        b["duration_ms"]
            .as_f64()
            .unwrap()
            .total_cmp(&a["duration_ms"].as_f64().unwrap())
    });
    wanted.extend(by_duration[..10].iter().map(|line| trace_of(line)));
    let traces = eventually_blocking("Jaeger has all notable traces", || {
        let traces = jaeger.traces("/traces?service=cairn-router&operation=router.request&limit=1500");
        let found: BTreeSet<String> = traces.iter().map(|spans| spans[0].trace.clone()).collect();
        wanted.is_subset(&found).then_some(traces)
    });
    // A tenth, the failed requests, and the slowest of the first requests, of which little is known.
    assert!((100..450).contains(&traces.len()), "{}", traces.len());
    for spans in &traces {
        for name in ["router.request", "tokenize", "select_worker", "forward"] {
            assert!(spans.iter().any(|span| span.name == name), "no {name} in {spans:?}");
        }
    }
}

#[test]
#[ignore = "needs JAEGER_BIN"]
fn wait_in_the_queue_is_a_span_needs_jaeger() {
    let jaeger = Jaeger::start();
    let folder = tempfile::tempdir().unwrap();
    let (_engine, engine) = roles::engine(folder.path(), "engine", "[timing]\nspeed = 0.2\n");
    let config = format!(
        "[[engine]]\nurl = \"{engine}\"\n[telemetry]\notlp_endpoint = \"{}\"\nsample_ratio = 1.0\n",
        jaeger.otlp
    );
    let (_process, router) = roles::router(folder.path(), 1, &config);
    let url = format!("{router}/v1/completions");
    std::thread::scope(|scope| {
        for number in 0..12 {
            let body = json!({"prompt": vec![10 + number; 4_000], "max_tokens": 1, "stream": true});
            let sending = agent().post(&url);
            scope.spawn(move || sending.send_json(body).unwrap().body_mut().read_to_string().unwrap());
        }
    });
    eventually_blocking("a trace has the wait and the request that followed it", || {
        let traces = jaeger.traces("/traces?service=cairn-router&operation=queue&limit=20");
        let is_whole = |spans: &Vec<_>| {
            let has = |name| {
                spans
                    .iter()
                    .any(|span: &crate::support::jaeger::Span| span.name == name)
            };
            has("router.request") && has("queue") && has("forward")
        };
        traces.iter().any(is_whole).then_some(())
    });
}
