//! Access logs as input of `cairn replay`, and `cairn report`.

use std::io::{BufRead, BufReader, Write};

use cairn_testkit::{assert_contains, eventually_blocking, write_file};
use serde_json::{Value, json};

use crate::support::{self, agent, prose, roles, run, run_error, run_json};
use crate::telemetry::chat;

#[test]
fn replay_reads_access_logs_and_report_shows_savings() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let more = "[timing]\nspeed = 0.0\n[responses]\nprompt_tokens_details = true\n";
    let (_engine, engine) = roles::engine(at, "engine", more);
    let key = write_file(at, "team.key", "'the-key-of-the-team'");
    let token = write_file(at, "operator-token", "'the-token-of-the-operators'");
    for format in ["text", "json"] {
        let config = format!(
            "listen = \"127.0.0.1:0\"\noperator_token_file = {token:?}\naccess_log = true\n\
             [[engine]]\nurl = \"{engine}\"\n[[tenant]]\nname = \"team\"\napi_key_file = {key:?}\n\
             [telemetry]\nlog = \"error\"\nlog_format = \"{format}\"\n"
        );
        let process = support::RoleProcess::start(at, "router", "router", &config);
        let router = process.url();
        eventually_blocking("the router is ready", || {
            support::get(&format!("{router}/readyz")).0 == 200
        });
        let ask = ["report", "--json", "--router", &router, "--operator-token-file", &token];
        let log = process.log.clone();
        let send = |id: &str, body: &Value| {
            let request = agent().post(format!("{router}/v1/chat/completions"));
            let request = request
                .header("authorization", "Bearer the-key-of-the-team")
                .header("x-request-id", id);
            request.send_json(body).unwrap()
        };
        for i in 0..5 {
            let mut response = send(&format!("request-{i}"), &chat(&prose(1, 500), i % 2 == 0));
            assert_eq!(response.status(), 200);
            // A stream that the client leaves early has no usage to count.
            response.body_mut().read_to_vec().unwrap();
        }
        let refused = send("refused", &json!({"model": "unknown", "messages": []}));
        assert_eq!(refused.status(), 404);
        assert_eq!(refused.headers()["x-request-id"], "refused");
        let text = eventually_blocking("all access log lines", || {
            let text = std::fs::read_to_string(&log).ok()?;
            (text.matches("prompt_tokens").count() >= 5 && text.contains("refused")).then_some(text)
        });
        assert_contains!(
            text,
            "request-3",
            "team",
            "cairn-demo",
            &engine,
            "cached_tokens",
            "duration_ms",
            "first_token_ms",
        );
        let own_log = at.join(format!("access-{format}.log"));
        std::fs::write(&own_log, &text).unwrap();
        let trace = ["replay", "--json", "--trace", own_log.to_str().unwrap()];
        let replayed = run_json(&[&trace[..], &["--policies", "kv", "--seeds", "1"]].concat());
        assert_eq!(replayed["summary"]["requests"], 5, "{replayed}");

        // The last request may be counted shortly after the log line was written.
        let report = eventually_blocking("all requests are counted", || {
            let report = run_json(&ask);
            (report["accounts"][0]["requests"] == 5.0).then_some(report)
        });
        let account = &report["accounts"][0];
        assert_eq!(
            (&account["pool"], &account["tenant"]),
            (&json!("cairn-demo"), &json!("team"))
        );
        let (prompt, saved) = (
            account["prompt_tokens"].as_f64().unwrap(),
            account["saved_tokens"].as_f64().unwrap(),
        );
        assert!(saved > 0.6 * prompt && saved < prompt, "{report}");
        assert!(account["saved_seconds"].as_f64().unwrap() > 0.0, "{report}");
        let today = run_json(&[&ask[..], &["--since", "24h"]].concat());
        assert_eq!(today["accounts"], report["accounts"]);
        process.stop();
        std::fs::remove_file(&log).unwrap();
    }
}

/// A server that answers Prometheus queries about the routers' counters with fixed values. Its first sample has this age.
fn prometheus(age_s: &'static str) -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.unwrap());
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).unwrap() > 0 {}
            assert!(
                head.starts_with("GET /api/v1/query?query=")
                    && (head.contains("%5B3600s%5D") || head.contains("min_over_time")),
                "{head}"
            );
            let values = [
                ("min_over_time", age_s),
                ("served_requests", "20"),
                ("served_prompt_tokens", "10000"),
                ("assumed_saved_tokens", "0"),
                ("saved_tokens", "6000"),
                ("saved_prefill_seconds", "90.5"),
                ("spent_prefill_seconds", "60"),
                ("engine_queried_tokens", "10100"),
                ("engine_cached_tokens", "6300"),
            ];
            let known = values.iter().find(|(name, _)| head.contains(name));
            let rows =
                Vec::from_iter(known.map(|(_, value)| json!({"metric": {"pool": "llama"}, "value": [1.5, value]})));
            let body = json!({"status": "success", "data": {"resultType": "vector", "result": rows}}).to_string();
            let response = format!(
                "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.get_mut().write_all(response.as_bytes()).unwrap();
        }
    });
    url
}

#[test]
fn report_compares_prometheus_data_of_routers_and_engines() {
    let url = prometheus("3598.5");
    let args = ["report", "--since", "1h", "--prometheus", &url];
    let report = run_json(&[&args[..], &["--json"]].concat());
    assert_eq!(report["accounts"][0]["saved_tokens"], 6_000.0, "{report}");
    assert_eq!(report["comparison"][0]["difference"], 300.0, "{report}");
    let printed = run(&args);
    assert_contains!(
        printed,
        "1 h 0 min",
        "llama",
        "6,000",
        "60.0 %",
        "1 min 30 s",
        "300 (4.8 %)"
    );
    let error = run_error(&["report", "--since", "soon"]);
    assert!(error.contains("such as 24h"), "{error}");
}

#[test]
fn report_has_the_period_for_which_prometheus_has_data() {
    let url = prometheus("1439");
    let report = run_json(&["report", "--since", "1h", "--prometheus", &url, "--json"]);
    assert_eq!(report["seconds"], 1_440, "{report}");
    assert_eq!(report["traffic"]["seconds"], 1_440, "{report}");
    assert_contains!(report["gaps"].to_string(), "24 min");
}
