//! Logs that have several records for one request.

use cairn_replay::trace::Trace;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::{open, rows};
use crate::trace_fields::with;

fn lines(records: &[Value]) -> String {
    Vec::from_iter(records.iter().map(Value::to_string)).join("\n")
}

fn notes(trace: &Trace) -> String {
    trace.origin.notes.join("\n")
}

/// The value of `--field` that a note offers.
fn offered(trace: &Trace) -> String {
    let note = trace.origin.notes.iter().find(|note| note.contains("repeat")).unwrap();
    note.rsplit("--field ").next().unwrap().to_owned()
}

/// The values of `--field` that the error for a file offers: to keep its records apart, and to merge them.
fn asked(file: &str) -> [String; 2] {
    let error = with(file, &[]).unwrap_err().to_string();
    let options = error.split("--field ").skip(1);
    let options = options.map(|rest| rest.split(". ").next().unwrap().to_owned());
    Vec::from_iter(options).try_into().expect(&error)
}

#[test]
fn transcript_has_one_request_for_each_response() {
    for seed in 0..100u64 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (mut records, mut expected) = (Vec::new(), Vec::new());
        let mut repeats = 0;
        for turn in 0..random.random_range(1..20u64) {
            let (cached, output) = (random.random_range(0..3u32), random.random_range(3..900u32));
            let time = |block: u64| format!("2026-03-02T09:{turn:02}:{block:02}Z");
            expected.push((60_000 * turn, 4 + cached, output));
            records
                .push(json!({"type": "user", "uuid": format!("u{turn}"), "timestamp": time(0), "message": {"role": "user", "content": "go on"}}));
            let blocks = random.random_range(1..5);
            repeats += blocks - 1;
            for block in 1..=blocks {
                let so_far = if block == blocks || seed.is_multiple_of(2) {
                    output
                } else {
                    2
                };
                let usage = json!({"input_tokens": 4, "cache_read_input_tokens": cached, "output_tokens": so_far});
                // Gateways leave the request's id out.
                let request = random.random_bool(0.7).then(|| format!("req_{turn:024}"));
                records.push(
                    json!({"type": "assistant", "timestamp": time(block), "requestId": request, "uuid": format!("a{turn}-{block}"),
                    "message": {"id": format!("msg_{turn:024}"), "usage": usage}}),
                );
            }
        }
        records.shuffle(&mut random);
        let named = [
            "prompt-tokens=message.usage.input_tokens+message.usage.cache_read_input_tokens",
            "output-tokens=message.usage.output_tokens",
        ];
        for fields in [&[][..], &named] {
            let trace = with(&lines(&records), fields).unwrap();
            assert_eq!(rows(&trace), expected, "seed {seed}");
            assert_eq!(trace.origin.unread_requests, 0, "seed {seed}");
            assert_eq!(
                notes(&trace).contains(&format!("{repeats} records repeat")),
                repeats > 0
            );
        }
        let apart = with(&lines(&records), &["request-id=none"]).unwrap();
        assert_eq!(apart.rows.len(), expected.len() + repeats as usize, "seed {seed}");
    }
}

/// The same requests as a log, a Mooncake trace and a table.
fn files(field: &str, requests: &[(&str, u32, u32)]) -> [String; 3] {
    let timed = || (0..).step_by(1_000).zip(requests);
    let log = |[time, input, output]: [&str; 3]| {
        let record = |(at, request): (u32, &(&str, u32, u32))| json!({time: at, field: request.0, input: request.1, output: request.2});
        lines(&Vec::from_iter(timed().map(record)))
    };
    let table = String::from_iter(timed().map(|(at, (id, input, output))| format!("{at},{id},{input},{output}\n")));
    [
        log(["time_ms", "prompt_tokens", "completion_tokens"]),
        log(["timestamp", "input_length", "output_length"]),
        format!("time_ms,{field},input,output\n{table}"),
    ]
}

#[test]
fn id_of_a_message_merges_records_in_every_format() {
    let (a, b) = ("msg_9f3a07c19f3a07c1", "msg_07c19f3a07c19f3a");
    for file in files("id", &[(a, 10, 0), (b, 10, 5), (a, 10, 7)]) {
        let trace = with(&file, &[]).unwrap();
        assert_eq!(rows(&trace), [(0, 10, 7), (1_000, 10, 5)], "{file}");
        assert!(!notes(&trace).contains("length of 0"), "{file}");
        assert_eq!(with(&file, &[&offered(&trace)]).unwrap().rows.len(), 3, "{file}");
    }
}

#[test]
fn doubtful_repeats_are_an_error_with_both_remedies() {
    let issued = "chatcmpl-9f3a07c19f3a07c1";
    for (field, id, input) in [
        ("Request ID", "7", 10),
        ("id", "req_7", 10),
        ("id", issued, 12),
        // Parallel samples.
        ("id", issued, 10),
        ("request_id", "req_9f3a07c19f3a07c1", 10),
        ("message_id", "msg_9f3a07c19f3a07c1", 10),
        ("uuid", "0b9d1c52-6f0e-4c53-9d43-7a1f0c2e8b11", 10),
    ] {
        for file in files(field, &[(id, 10, 2), ("8", 10, 5), (id, input, 7)]) {
            let [apart, merge] = asked(&file);
            assert_eq!(with(&file, &[&apart]).unwrap().rows.len(), 3, "{file}");
            let merged = with(&file, &[&merge]).unwrap();
            assert_eq!(rows(&merged), [(0, input, 7), (1_000, 10, 5)], "{file}");
        }
    }
}

#[test]
fn placeholders_and_ids_of_conversations_are_no_repeats() {
    for (id, input) in [("-", 10), ("", 10), ("null", 10), ("chat-1", 12)] {
        for file in files("id", &[(id, 10, 2), (id, input, 2)]) {
            let trace = with(&file, &[]).unwrap();
            assert!(trace.rows.len() == 2 && !notes(&trace).contains("repeat"), "{file}");
        }
    }
    for file in files("id", &[("a", 10, 2)]) {
        let error = with(&file, &["request-id=other"]).unwrap_err().to_string();
        assert!(error.contains("no field \"other\""), "{error}");
    }
}

#[test]
fn lines_that_repeat_without_an_id_get_a_note() {
    for (step, is_noted) in [(1, true), (0, false)] {
        let body = String::from_iter((0..30).map(|n| format!("{n},{},5\n", 9 + step * n)));
        let trace = with(&format!("time_ms,input,output\n{body}{body}"), &[]).unwrap();
        assert_eq!((trace.rows.len(), notes(&trace).contains("duplicates")), (60, is_noted));
    }
}

#[test]
fn lines_of_start_and_end_become_one_request() {
    let mut records = Vec::new();
    for n in 0..2 {
        let id = format!("cmpl-{n:032}");
        records.extend([
            json!({"time_ms": 1_000 * n, "request_id": id}),
            json!({"time_ms": 1_000 * n + 5, "request_id": id, "prompt": "word ".repeat(40)}),
            json!({"time_ms": 5_000, "request_id": id, "prompt_tokens": 44}),
            json!({"time_ms": 6_000, "request_id": id, "output_tokens": 9}),
        ]);
    }
    for _ in 0..records.len() {
        records.rotate_left(1);
        let trace = open(lines(&records).as_bytes()).unwrap();
        assert_eq!(rows(&trace), [(0, 44, 9), (1_000, 44, 9)]);
        assert_eq!((trace.oracle_tokens()[1], trace.origin.unread_requests), (32, 0));
        assert!(!notes(&trace).contains("no output length"));
    }
}

#[test]
fn id_is_found_under_other_names_and_next_to_named_fields() {
    for field in ["rid", "request_uuid", "correlation_id"] {
        for file in files(field, &[("a", 10, 2), ("b", 10, 5), ("a", 10, 7)]) {
            let [_, merge] = asked(&file);
            assert_eq!(with(&file, &[&merge]).unwrap().rows.len(), 2, "{file}");
        }
    }
    let record = |n: u32| json!({"time_ms": 1_000 * n, "event": {"id": format!("msg_{n:024}"), "size": 10}});
    let trace = with(&lines(&[0, 0, 1].map(record)), &["prompt-tokens=event.size"]).unwrap();
    assert_eq!(trace.rows.len(), 2);
}

#[test]
fn records_with_different_issued_ids_in_a_field_stay_apart() {
    // The shared id's field comes before or after the other one.
    for (own, shared) in [("id", "message_id"), ("request_id", "id")] {
        let record = |n: u32| json!({"time_ms": 1_000 * n, own: format!("chatcmpl-{n:024}"), shared: format!("msg_{:024}", n / 2), "prompt_tokens": 9});
        let trace = with(&lines(&[0, 1, 0, 2, 3, 1].map(record)), &[]).unwrap();
        assert_eq!(trace.rows.len(), 4, "{own}");
    }
}

#[test]
fn each_line_of_the_access_log_is_a_request() {
    let text = "2026-03-02T10:00:01.482113Z  INFO cairn_router::access: request request_id=\"a\" prompt_tokens=9 output_tokens=2";
    let fields = json!({"request_id": "a", "prompt_tokens": 9, "output_tokens": 2});
    let object = json!({"timestamp": "2026-03-02T10:00:01Z", "target": "cairn_router::access", "fields": fields});
    for line in [text.to_owned(), object.to_string()] {
        assert_eq!(with(&format!("{line}\n{line}\n"), &[]).unwrap().rows.len(), 2, "{line}");
    }
}
