//! Documents that have their requests in a list further in.

use std::io::Read;

use cairn_replay::trace::{NamedField, ReadOptions, read};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::damage::each_damaged;
use super::{heap, rows};
use crate::trace_fields::with as with_fields;
use crate::trace_fields::with;

fn requests(times: std::ops::Range<u32>) -> Value {
    let request = |at| json!({"time_ms": at, "prompt_tokens": 10 + at, "output_tokens": 2, "note": "] \" } \\"});
    times.map(request).collect()
}

/// The results of a benchmark with two runs, as GuideLLM writes them.
fn benchmark() -> String {
    let run = |first: u32| {
        json!({"metrics": {"prompt_token_count": {"successful": {"mean": 1.5}}},
            "requests": {"successful": requests(first..first + 30), "errored": [], "incomplete": requests(90..92), "total": null}})
    };
    json!({"benchmarks": [run(0), run(30)]}).to_string()
}

/// The value of `--field` that a message offers.
fn offered(message: &str) -> &str {
    let start = message.find("requests=").unwrap_or_else(|| panic!("{message}"));
    let end = if message[..start].ends_with('\'') { '\'' } else { ' ' };
    message[start..].split(end).next().unwrap().trim_end_matches('.')
}

#[test]
fn offered_path_finds_the_requests_of_random_documents() {
    for seed in 0..300 {
        let mut random = SmallRng::seed_from_u64(seed);
        let list = requests(0..random.random_range(20..40));
        let expected = rows(&with(&list.to_string(), &[]).unwrap());
        let mut document = list;
        for _ in 0..random.random_range(1..6) {
            let key = *["calls", "requests", "run 1", "main run", "a.b", "v2", "é\"", "7"]
                .choose(&mut random)
                .unwrap();
            let other = [
                json!(null),
                json!("[{"),
                json!([1, [2]]),
                json!({"x": [{"y": 1}]}),
                requests(0..3),
            ];
            let mut outer = json!({"before": other.choose(&mut random), key: document, "after": -1.5e3});
            if random.random_bool(0.2) {
                outer["input_len"] = json!(128);
            }
            document = if random.random() { json!([outer]) } else { outer };
        }
        let text = if random.random() {
            format!("{document:#}")
        } else {
            document.to_string()
        };
        let error = with(&text, &[]).unwrap_err().to_string();
        let found = rows(&with(&text, &[offered(&error)]).unwrap_or_else(|other| panic!("{other}\n{error}\n{text}")));
        // A wildcard may also find the short list.
        assert!(expected.iter().all(|row| found.contains(row)), "seed {seed}: {error}");
        assert!(
            found == expected || offered(&error).contains('*'),
            "seed {seed}: {error}"
        );
    }
}

#[test]
fn path_selects_all_runs_or_one() {
    let error = with(&benchmark(), &[]).unwrap_err().to_string();
    assert!(error.contains("benchmarks.requests.incomplete (4 records)"), "{error}");
    assert_eq!(offered(&error), "requests=benchmarks.requests.successful");
    for (path, count) in [
        ("benchmarks.requests.successful", 60),
        ("benchmarks.*.requests.successful", 60),
        (".benchmarks[].requests.successful[]", 60),
        ("benchmarks.1.requests.successful", 30),
        ("$.benchmarks[0].requests.*", 32),
    ] {
        let trace = with(&benchmark(), &[&format!("requests={path}")]).unwrap();
        assert_eq!(trace.rows.len(), count, "{path}");
    }
}

#[test]
fn other_lists_dont_matter_once_the_requests_are_found() {
    let trace = with(&benchmark(), &["requests=benchmarks.0.requests.incomplete.1"]).unwrap();
    assert_eq!((trace.rows.len(), trace.origin.notes.len()), (1, 0));
    let response = json!({"usage": {"prompt_tokens": 9}, "logprobs": vec![json!({"token": "a", "logprob": 0}); 30]});
    assert_eq!(with(&response.to_string(), &[]).unwrap().rows.len(), 1);
}

#[test]
fn wrong_path_or_field_is_an_error_with_the_lists() {
    for field in [
        "requests=benchmarks",
        "requests=benchmarks.2",
        "requests=other",
        "prompt-tokens=prompt_tokens",
    ] {
        let error = with(&benchmark(), &[field]).unwrap_err().to_string();
        assert_eq!(offered(&error), "requests=benchmarks.requests.successful", "{field}");
    }
    let whole = benchmark();
    for (text, path, expected) in [
        ("time,input,output\n0,9,9", "a", "no JSON objects at \"a\""),
        (r#"{"a": [1]}"#, "a", "other values than objects"),
        (
            &whole[..whole.len() - 3],
            "benchmarks.requests.successful",
            "isn't complete",
        ),
        (&r#"{"a":"#.repeat(200), "b", "more than 128 levels"),
    ] {
        let error = with(text, &[&format!("requests={path}")]).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn lists_under_ids_are_offered_together() {
    let text = json!({"users": {"u1": {"calls": requests(0..5)}, "u2": {"calls": requests(5..9)}}}).to_string();
    let error = with(&text, &[]).unwrap_err().to_string();
    assert!(error.contains("--field 'requests=users.*.calls'"), "{error}");
    assert_eq!(with(&text, &[offered(&error)]).unwrap().rows.len(), 9);
}

#[test]
fn offered_path_works_for_keyed_and_wrapped_records() {
    let list = requests(0..5);
    let numbered = || list.as_array().unwrap().iter().enumerate();
    let keyed = Value::from_iter(numbered().map(|(n, record)| (format!("r{n}"), record.clone())));
    let hits = Value::from_iter(numbered().map(|(n, record)| json!({"_id": n, "_source": record})));
    for document in [json!({"run": {"detail": keyed}}), json!({"hits": {"hits": hits}})] {
        let text = document.to_string();
        let error = with(&text, &[]).unwrap_err().to_string();
        assert_eq!(with(&text, &[offered(&error)]).unwrap().rows.len(), 5, "{error}");
    }
}

#[test]
fn totals_of_runs_that_pass_for_requests_get_a_note() {
    let run = json!({"input_len": 128, "output_len": 9, "calls": requests(0..30)});
    let text = json!({"results": [run, run]}).to_string();
    let notes = with(&text, &[]).unwrap().origin.notes.join(" ");
    assert_eq!(with(&text, &[offered(&notes)]).unwrap().rows.len(), 60);
}

#[test]
fn document_is_read_in_bounded_memory() {
    let fields: [NamedField; 1] = ["requests=runs.calls".parse().unwrap()];
    let options = ReadOptions {
        fields: &fields,
        ..ReadOptions::default()
    };
    let filler = || std::io::repeat(b'x').take(8 << 20);
    let end = format!(r#"", "calls": {}}}]}}"#, requests(0..30));
    let document = (&b"{\"runs\": [{\""[..])
        .chain(filler())
        .chain(&b"\": \""[..])
        .chain(filler());
    let trace = heap::within(4 << 20, || read("file", document.chain(end.as_bytes()), &options));
    assert_eq!(trace.unwrap().rows.len(), 30);
}

#[test]
fn damaged_documents_give_an_error_or_a_trace() {
    each_damaged(&[benchmark().as_bytes()], 300, |bytes| {
        let text = String::from_utf8_lossy(bytes);
        for fields in [&[][..], &["requests=*.requests.*"]] {
            if let Ok(trace) = heap::within(16 << 20, || with(&text, fields)) {
                assert!(trace.rows.iter().all(|row| row.input > 0 && row.output > 0));
            }
        }
    });
}

#[test]
fn summary_of_a_benchmark_is_no_request() {
    for summary in [
        json!({"completed": 200, "request_throughput": 4.0, "random_input_len": 3_000}),
        json!({"num_requests": 200, "requests_per_second": 4.0, "input_len": 3_000, "output_len": 9}),
        json!({"request_count": {"avg": 200}, "request_throughput": {"avg": 4.0}}),
    ] {
        for fields in [&[][..], &["prompt-tokens=random_input_len"]] {
            let error = with_fields(&format!("{summary}\n{summary}\n"), fields)
                .unwrap_err()
                .to_string();
            assert!(
                error.contains("--output-details") && !error.contains("=NAME"),
                "{error}"
            );
        }
    }
}
