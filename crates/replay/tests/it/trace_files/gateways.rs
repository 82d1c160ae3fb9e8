//! Logs of gateways and benchmarks: failed requests, keys with dots, unusable block ids, cached tokens, and times without a unit.

use std::fmt::Write;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use super::{open, rows};
use crate::trace_fields::with;

fn lines(records: &[Value]) -> String {
    records.iter().map(Value::to_string).collect::<Vec<_>>().join("\n")
}

#[test]
fn field_is_found_wherever_the_dots_of_its_keys_are() {
    let mut random = SmallRng::seed_from_u64(1);
    for _ in 0..200 {
        let (mut key, mut value) = ("size".to_owned(), json!(500));
        for part in ["usage", "gen_ai", "attributes", "span"] {
            if random.random() {
                key = format!("{part}.{key}");
            } else {
                // A shorter key that leads nowhere must not end the search.
                let mut object = json!({ "usage": null, "gen_ai": { "id": 1 } });
                object[&key] = value;
                value = object;
                key = part.to_owned();
            }
        }
        let text = json!({ key: value, "output_tokens": 1 }).to_string();
        for name in ["span.attributes.gen_ai.usage.size", "Span.Attributes.GenAI.Usage.Size"] {
            let trace = with(&text, &[&format!("prompt-tokens={name}")]);
            assert_eq!(trace.map(|trace| trace.prompt_tokens()).ok(), Some(500), "{text}");
        }
    }
}

#[test]
fn request_without_lengths_is_left_out_in_any_place() {
    let nested = json!({"at_s": 1, "metrics": {"isl": {"value": 9}, "osl": {"value": 2}}, "error": null});
    let named = ["prompt-tokens=metrics.isl.value", "output-tokens=metrics.osl.value"];
    let mooncake = json!({"timestamp": 1, "input_length": 9, "output_length": 2});
    let usage = json!({"ts": 1, "usage": {"prompt_tokens": 9, "completion_tokens": 2}, "error": {}});
    for (good, fields, other, is_failure) in [
        (
            &nested,
            &named[..],
            json!({"metrics": {}, "error": {"code": 499}}),
            true,
        ),
        (&nested, &named, json!({"at_s": 0}), false),
        (&usage, &[], json!({"ts": 0, "usage": null}), false),
        (&usage, &[], json!({"ts": 0, "usage": {"input_tokens": "n/a"}}), false),
        (&usage, &[], json!({"prompt_tokens": 9, "error": "timeout"}), true),
        (
            &mooncake,
            &[],
            json!({"timestamp": 0, "input_length": 9, "status": 500}),
            true,
        ),
        (
            &mooncake,
            &[],
            json!({"timestamp": 0, "input_length": 9, "output_length": null}),
            false,
        ),
    ] {
        for place in 0..3 {
            let mut records = vec![good.clone(); 2];
            records.insert(place, other.clone());
            let trace = with(&lines(&records), fields).unwrap();
            assert_eq!(rows(&trace), [(0, 9, 2); 2], "{other}");
            assert_eq!(trace.origin.unread_requests, u64::from(!is_failure), "{other}");
            assert!(trace.origin.notes.concat().contains("1 requests"), "{other}");
            assert!(trace.origin.fields.unwrap().used.concat().contains("output-tokens="));
        }
    }
    let table = open(b"time,input,output,error\n0,,,\n0,9,,timeout\n1,9,2,None\n").unwrap();
    assert_eq!((rows(&table), table.origin.unread_requests), (vec![(0, 9, 2)], 1));
}

#[test]
fn record_may_lack_an_optional_field_or_a_part_of_a_sum() {
    let text = lines(&[
        json!({"a": 5, "output": 1}),
        json!({"a": 5, "b": 4, "output": 1, "user": "u"}),
    ]);
    let trace = with(&text, &["prompt-tokens=a+b", "session=user"]).unwrap();
    assert_eq!(trace.prompt_tokens(), 14);
    let error = with(&text, &["prompt-tokens=a+c"]).unwrap_err().to_string();
    assert!(error.contains("no field \"c\""), "{error}");
}

#[test]
fn unusable_block_ids_are_a_note() {
    let row = |ids: &Value| json!({"timestamp": 0, "input_length": 700, "output_length": 5, "hash_ids": ids});
    let good = json!([1, 2]);
    for fields in [&[][..], &["time=timestamp"]] {
        let read = |ids: &[&Value]| {
            let records: Vec<Value> = ids.iter().map(|ids| row(ids)).collect();
            let summary = with(&lines(&records), fields).unwrap().summary();
            assert_eq!(summary.requests, ids.len() as u64);
            (
                summary.repeated.is_some_and(|share| share > 0.3),
                summary.doubts.concat().contains("hash_ids"),
            )
        };
        for ids in [
            json!({"system": [1]}),
            json!([[1], [2]]),
            json!([0.5, 1]),
            json!(7),
            json!([1, 2, 3]),
        ] {
            assert_eq!(read(&[&ids, &ids]), (false, true), "{ids}");
        }
        for ids in [json!([-4, 9]), json!(["9f3a", "07c1"])] {
            assert_eq!(read(&[&ids, &ids]), (true, false), "{ids}");
        }
        assert_eq!(read(&[&json!({}), &good, &good]), (true, true));
    }
}

#[test]
fn cached_tokens_count_once_or_make_the_lengths_unknown() {
    let anthropic = [
        ("input_tokens", 5),
        ("cache_creation_input_tokens", 200),
        ("cache_read_input_tokens", 600),
    ];
    let bedrock = [
        ("inputTokens", 5),
        ("cacheReadInputTokens", 800),
        ("cacheReadInputTokenCount", 800),
    ];
    let litellm = [("prompt_tokens", 805), ("cache_read_input_tokens", 600)];
    let all = "prompt-tokens=input_tokens+cache_creation_input_tokens+cache_read_input_tokens";
    for (usage, fields, expected) in [
        (&anthropic[..], &[][..], (805, false)),
        (&anthropic, &[all], (805, false)),
        (&anthropic, &["prompt-tokens=input_tokens"], (5, true)),
        (&bedrock, &[], (805, false)),
        (&litellm, &[], (805, false)),
        (&[("input_tokens", 805), ("cached_tokens", 600)], &[], (805, false)),
        (&[("input", 5), ("cacheRead", 800)], &[], (5, true)),
        (&[("input", 5), ("cache_bytes", 800)], &[], (5, false)),
    ] {
        let pairs = || usage.iter().chain(&[("output_tokens", 1)]);
        let flat: Value = pairs().map(|(name, tokens)| (*name, *tokens)).collect();
        let (names, cells): (Vec<_>, Vec<_>) = pairs().map(|(name, tokens)| (*name, tokens.to_string())).unzip();
        let mut texts = vec![flat.to_string(), format!("{}\n{}", names.join(","), cells.join(","))];
        texts.extend(
            fields
                .is_empty()
                .then(|| json!({"response": {"usage": flat}}).to_string()),
        );
        for text in texts {
            let trace = with(&text, fields).unwrap();
            assert_eq!(
                (trace.prompt_tokens(), trace.origin.lacks_cached_tokens),
                expected,
                "{text}"
            );
        }
    }
    let empty = with("input_tokens,cache_read_input_tokens,output\n5,,1\n0,9,1", &[]).unwrap();
    assert_eq!(empty.prompt_tokens(), 14);
}

#[test]
fn only_likely_unit_counts_as_a_guess() {
    for (first, step, count, seconds) in [
        (0.0, 250.0, 120, 30.0),
        (0.0, 0.125, 28_800, 3_600.0),
        (5e12, 1e3, 10, 10.0),
    ] {
        let mut text = "time,prompt_tokens,completion_tokens\n".to_owned();
        (0..=count).for_each(|n| writeln!(text, "{:.3},200,2", first + f64::from(n) * step).unwrap());
        let trace = open(text.as_bytes()).unwrap();
        assert_eq!(
            (trace.summary().duration_s, trace.origin.time_unit_is_guessed),
            (seconds, true)
        );
    }
}

#[test]
fn object_with_ids_as_keys_is_a_log() {
    let record = |n: u32| json!({"ts": 1_780_000_000 + n, "size": 10 + n, "output_tokens": 2});
    let keyed = |count, key: fn(u32) -> String| Value::from_iter((0..count).map(|n| (key(n), record(n))));
    let column = |name: &'static str| {
        (
            name,
            Value::from_iter((0..3).map(|n| (n.to_string(), record(n)[name].clone()))),
        )
    };
    let mut described = keyed(3, |n| format!("req-{n}"));
    described["version"] = json!(2);
    for (log, count) in [
        (keyed(3, |n| n.to_string()), 3),
        (keyed(25, |n| "x".repeat(n as usize + 1)), 25),
        (described.clone(), 3),
        (json!({"config": {"rate": 5}, "detail": described}), 3),
        (Value::from_iter(["ts", "size", "output_tokens"].map(column)), 3),
    ] {
        let text = format!("{log:#}");
        let error = with(&text, &[]).unwrap_err().to_string();
        assert!(error.ends_with("fields: ts, size, output_tokens"), "{error}");
        let expected = Vec::from_iter((0..count).map(|n| (u64::from(n) * 1_000, 10 + n, 2)));
        assert_eq!(rows(&with(&text, &["prompt-tokens=size"]).unwrap()), expected);
        assert_eq!(
            rows(&with(&text.replace("size", "input_tokens"), &[]).unwrap()),
            expected
        );
    }
}

#[test]
fn request_with_numbered_parts_stays_one_request() {
    let stages = json!({"stage1": {"size": 9}, "stage2": {"size": 5}});
    let known = json!({"input_tokens": 9, "stages": stages});
    assert_eq!(rows(&with(&known.to_string(), &[]).unwrap()), [(0, 9, 256)]);
    let named = with(&stages.to_string(), &["prompt-tokens=stage1.size"]).unwrap();
    assert_eq!(rows(&named), [(0, 9, 256)]);
}

#[test]
fn missing_cells_read_like_missing_fields() {
    let records = [
        json!({"ts": 0, "input_tokens": 9, "output_tokens": null, "session": "a", "model": "m"}),
        json!({"ts": 1, "input_tokens": null, "output_tokens": 2, "session": "a", "model": "m"}),
        json!({"ts": 2, "input_tokens": null, "output_tokens": null, "prompt": "three words here", "model": "m"}),
        json!({"ts": 3, "input_tokens": 7, "output_tokens": 2}),
    ];
    let read = |text: &str| {
        let trace = open(text.as_bytes()).unwrap();
        let sessions = Vec::from_iter(trace.rows.iter().map(|row| row.session > 0));
        let models = Vec::from_iter(trace.origin.models.iter().map(|model| model.name.clone()));
        (rows(&trace), sessions, models, trace.origin.unread_requests)
    };
    let expected = read(&lines(&records));
    assert_eq!(expected.0, [(0, 9, 256), (2, 3, 256), (3, 7, 2)]);
    let table = "ts,input_tokens,output_tokens,session,model,prompt\n0,9,?,a,m,\n1,?,2,a,m,\n2,?,?,?,m,three words here\n3,7,2,?,?,\n";
    for mark in ["", "NaN", "inf", "NULL", "None", "NA", "n/a", "#N/A", "<NA>", "\\N"] {
        assert_eq!(read(&table.replace('?', mark)), expected, "{mark}");
    }
    let named = with(
        r#"{"a": 9, "b": ""} {"a": "NaN", "b": 2}"#,
        &["prompt-tokens=a", "output-tokens=b"],
    );
    assert_eq!(rows(&named.unwrap()), [(0, 9, 256)]);
}
