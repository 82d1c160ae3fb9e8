//! The ways in which logs say that a request wasn't served.

use serde_json::{Value, json};

use super::{open, rows};
use crate::trace_fields::with;

/// The field, its value in a served request, and in a failed one.
fn markers() -> Vec<(&'static str, Value, Value)> {
    let span = |code: Value| json!({"code": code, "message": ""});
    let http = |status: u32| json!({"http": {"response": {"status_code": status}}});
    let litellm = |class: &str| json!({"error_code": "", "error_class": class});
    vec![
        // LLMPerf
        ("error_code", json!(null), json!(429)),
        ("error_code", json!(0.0), json!(-1)),
        ("error_msg", json!(""), json!("Too many requests")),
        // Gateways
        ("status", json!(200), json!(503)),
        ("status", json!("200 OK"), json!("429 Too Many Requests")),
        ("status", json!("completed"), json!("rate_limited")),
        ("status", json!("incomplete"), json!("HTTP 502")),
        ("status", json!(true), json!(false)),
        ("statusCode", json!("OK"), json!("RESOURCE_EXHAUSTED")),
        ("response_code", json!(200), json!(429)),
        ("response_status", json!("2xx"), json!("5xx")),
        ("outcome", json!("no_error"), json!("timeout")),
        ("error", json!("-"), json!("upstream reset")),
        ("errors", json!([]), json!(["overloaded"])),
        ("error_information", litellm(""), litellm("RateLimitError")),
        ("metadata", json!({"status": "success"}), json!({"status": "failure"})),
        // Benchmarks
        ("success", json!(true), json!(false)),
        ("ok", json!("True"), json!("False")),
        ("is_error", json!(0), json!(1)),
        ("finish_reason", json!("length"), json!("error")),
        ("error", json!(null), json!({"code": 429, "type": "Too Many Requests"})),
        ("info", json!({"status": "completed"}), json!({"status": "errored"})),
        // Spans
        ("level", json!("DEFAULT"), json!("ERROR")),
        ("status", span(json!(1)), span(json!(2))),
        (
            "status",
            span(json!("STATUS_CODE_UNSET")),
            span(json!("STATUS_CODE_ERROR")),
        ),
        ("status.code", json!(0), json!(2)),
        ("otel.status_code", json!("OK"), json!("ERROR")),
        ("attributes.error.type", json!(""), json!("timeout")),
        ("attributes", http(200), http(429)),
    ]
}

/// Requests with a `field` each, as a log, a Mooncake trace and a table. The prompt's length is 10 plus the position.
fn files(field: &str, requests: &[(&Value, u32)]) -> [String; 3] {
    let numbered = || (10..).zip(requests);
    let lines = |[time, input, output]: [&str; 3]| {
        let line = |(at, (value, length)): (u32, &(&Value, u32))| {
            json!({time: at * 1_000, input: at, output: length, field: value}).to_string()
        };
        numbered().map(line).collect::<Vec<_>>().join("\n")
    };
    let mut table = vec![format!("time_ms,prompt_tokens,completion_tokens,{field}")];
    for (at, (value, length)) in numbered() {
        let cell = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        table.push(format!("{at}000,{at},{length},\"{}\"", cell.replace('"', "\"\"")));
    }
    [
        lines(["time_ms", "prompt_tokens", "completion_tokens"]),
        lines(["timestamp", "input_length", "output_length"]),
        table.join("\n"),
    ]
}

fn prompts(text: &str, fields: &[&str]) -> Vec<u32> {
    with(text, fields).unwrap().rows.iter().map(|row| row.input).collect()
}

#[test]
fn failure_is_left_out_whatever_its_output_length() {
    for (field, good, bad) in markers() {
        for file in files(field, &[(&bad, 1), (&good, 5), (&bad, 150), (&bad, 0), (&good, 1)]) {
            assert_eq!(prompts(&file, &[]), [11, 14], "{file}");
            let origin = open(file.as_bytes()).unwrap().origin;
            let is_noted = origin
                .notes
                .iter()
                .any(|note| note.starts_with("3 requests that failed"));
            assert!(is_noted && origin.unread_requests == 0, "{file}: {origin:?}");
        }
    }
}

#[test]
fn cancelled_request_counts_if_its_response_had_begun() {
    for (field, good, left) in [
        ("status", json!(200), json!(499)),
        ("response_code", json!(200), json!(0)),
        ("finish_reason", json!("stop"), json!("abort")),
        (
            "metadata",
            json!({"was_cancelled": false}),
            json!({"was_cancelled": true}),
        ),
    ] {
        for file in files(field, &[(&good, 5), (&left, 0), (&left, 1), (&left, 40)]) {
            assert_eq!(prompts(&file, &[]), [10, 13], "{file}");
        }
    }
}

#[test]
fn named_status_replaces_all_other_markers() {
    let log = r#"{"time_ms": 0, "input": 10, "output": 5, "error": "retried", "llm_error": ""}
                 {"time_ms": 1, "input": 11, "output": 5, "error": "", "llm_error": "busy"}"#;
    let table = "time_ms,input,output,error,llm_error\n0,10,5,retried,\n1,11,5,,busy";
    for file in [log, table] {
        assert_eq!(prompts(file, &[]), [11]);
        assert_eq!(prompts(file, &["status=llm_error"]), [10]);
    }
}

#[test]
fn clients_metadata_and_servers_messages_are_no_failures() {
    let log = r#"{"time_ms": 0, "level": "ERROR", "message": "can't reach the index"}
                 {"time_ms": 1, "input": 10, "output": 5, "request": {"metadata": {"status": "failed"}}}"#;
    assert_eq!(prompts(log, &[]), [10]);
    let notes = open(log.as_bytes()).unwrap().origin.notes;
    assert!(!notes.concat().contains("failed"), "{notes:?}");
}

#[test]
fn results_of_vllm_bench_give_the_served_requests() {
    let results = json!({"date": "20261001-100000", "completed": 2, "failed": 2, "input_lens": [10, 11, 12, 13],
        "output_lens": [5, 0, 0, 6], "start_times": [812.5, 813.0, 813.5, 814.0], "errors": ["", "Too Many Requests", "", ""]});
    let trace = open(results.to_string().as_bytes()).unwrap();
    assert_eq!(rows(&trace), [(0, 10, 5), (1_500, 13, 6)]);
}

#[test]
fn failures_in_a_log_that_is_one_object_leave_the_others() {
    let columns = json!({"input": {"0": 10, "1": 11}, "output": {"0": 5, "1": 1}, "error_code": {"0": null, "1": 429}});
    let by_id = json!({"failed": 1, "r1": {"input": 10, "output": 5}, "r2": {"input": 11, "output": 1, "ok": false}});
    for log in [columns, by_id] {
        assert_eq!(prompts(&log.to_string(), &[]), [10], "{log}");
    }
}
