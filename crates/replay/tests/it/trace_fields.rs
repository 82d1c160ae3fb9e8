//! Traces with custom names for times and lengths.

use cairn_replay::trace::{NamedField, ReadOptions, Trace, TraceError, read};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

const TABLE: &str = "session_id,arrival_time,prefix_len,input_len,output_len\n1,0,0,1000,10\n1,500,1100,900,10\n";
const LOG: &str = r#"{"api_receive_ts": 1780000000.5, "stats": {"in": 500, "cached": 20, "out": 5}, "prompt_tokens": 7}
{"api_receive_ts": 1780000002.5, "stats": {"in": 300, "cached": null, "out": 6}, "prompt_tokens": 7}"#;

pub fn with(text: &str, fields: &[&str]) -> Result<Trace, TraceError> {
    let fields: Vec<NamedField> = fields.iter().map(|field| field.parse().unwrap()).collect();
    let options = ReadOptions {
        fields: &fields,
        ..ReadOptions::default()
    };
    read("file", text.as_bytes(), &options)
}

#[test]
fn summary_names_the_used_fields_and_those_that_may_be_meant() {
    let summary = with(TABLE, &[]).unwrap().summary().to_string();
    let used = "fields: time=arrival_time, prompt-tokens=input_len, output-tokens=output_len, session=session_id\n";
    assert!(summary.contains(used), "{summary}");
    assert!(summary.contains("numbers of tokens: prefix_len."), "{summary}");
    let summary = with(LOG, &[]).unwrap().summary().to_string();
    assert!(summary.contains("--field time=api_receive_ts"), "{summary}");
    let mooncake = r#"{"timestamp": 0, "input_length": 5, "output_length": 1, "prefix_length": 9}"#;
    assert_eq!(
        with(mooncake, &[]).unwrap().origin.fields.unwrap().unused,
        ["prefix_length"]
    );
}

#[test]
fn named_fields_replace_the_known_ones_and_are_added() {
    let trace = with(TABLE, &["prompt-tokens=Prefix Len+input_len"]).unwrap();
    assert_eq!(trace.prompt_tokens(), 3_000);
    assert!(trace.origin.fields.unwrap().unused.is_empty());
    let fields = [
        "time=api_receive_ts",
        "prompt-tokens=stats.in+stats.cached",
        "output-tokens=stats.out",
    ];
    let trace = with(LOG, &fields).unwrap();
    let rows: Vec<_> = trace.rows.iter().map(|row| (row.at.0, row.input, row.output)).collect();
    assert_eq!(rows, [(0, 520, 5), (2_000_000, 300, 6)]);
    assert_eq!(trace.origin.fields.unwrap().used, fields);
}

#[test]
fn missing_name_is_an_error_with_the_names_of_the_file() {
    for (text, own) in [(TABLE, "prefix_len"), (LOG, "stats.cached")] {
        let error = with(text, &["session=user"]).unwrap_err().to_string();
        assert!(
            error.contains("\"user\", which --field names") && error.contains(own),
            "{error}"
        );
    }
    for wrong in ["", "time", "time=", "size=a", "time=a+b", "prompt-tokens=a+"] {
        assert!(wrong.parse::<NamedField>().is_err(), "{wrong}");
    }
}

#[test]
fn named_field_of_another_kind_is_an_error_with_a_remedy() {
    let chat =
        r#"{"ts": 1780000000, "log": "[{\"role\":\"user\",\"content\":\"Hi\"}]", "id": "a", "output_tokens": 1}"#;
    for (text, field, expected) in [
        (
            LOG,
            "prompt-tokens=stats",
            "which is no number; correct it, or name another field",
        ),
        (chat, "messages=id", "is no list; name the field with the messages"),
        (
            "time,a,output_len\n1780000000,,1\n1780000001,,1\n",
            "prompt-tokens=a",
            "is empty",
        ),
    ] {
        let error = with(text, &[field]).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let fields = ["time=a_ms", "session=s", "time=b"].map(|field| field.parse().unwrap());
    assert_eq!(NamedField::repeated(&fields), Some("time"));
    assert_eq!(NamedField::repeated(&fields[1..]), None);
}

#[test]
fn requests_that_share_a_time_are_read() {
    let text = r#"{"timestamp": 0, "requests": [{"Prompt Length": 9, "Output Length": 8}, {"Prompt Length": 5, "Output Length": 8}]}
{"timestamp": 1000, "requests": [{"Prompt Length": 7, "Output Length": 8}]}"#;
    let summary = with(text, &[]).unwrap().summary();
    assert_eq!(
        (summary.requests, summary.prompt_tokens, summary.duration_s),
        (3, 21, 1.0)
    );
}

#[test]
fn serial_dates_of_spreadsheets_are_days() {
    let duration_s = |name: &str, first: &str, last: &str| {
        let text = format!("{name};prompt_tokens;output_tokens\n{first};5;5\n{last};5;5\n");
        with(&text, &[]).unwrap().summary().duration_s
    };
    assert_eq!(duration_s("time", "46000,25", "46000,25048828125"), 42.1875);
    assert_eq!(duration_s("time", "46000", "46001"), 0.001);
    assert_eq!(duration_s("time_s", "46000,25", "46001,25"), 1.0);
}

#[test]
fn any_names_give_a_trace_or_an_error() {
    let meanings = [
        "time",
        "prompt-tokens",
        "output-tokens",
        "session",
        "block-ids",
        "messages",
        "prompt",
        "status",
        "model",
    ];
    let names = [
        "stats",
        "stats.in",
        "stats.cached",
        "input_len",
        "api_receive_ts",
        "a.",
        "é",
        "input_len+stats",
        "+",
    ];
    let mut random = SmallRng::seed_from_u64(1);
    for _ in 0..2_000 {
        let mut draw = || {
            format!(
                "{}={}",
                meanings.choose(&mut random).unwrap(),
                names.choose(&mut random).unwrap()
            )
        };
        let fields = [draw(), draw()];
        let valid: Vec<&str> = fields
            .iter()
            .filter(|text| text.parse::<NamedField>().is_ok())
            .map(String::as_str)
            .collect();
        if let Ok(trace) = with(if random.random() { TABLE } else { LOG }, &valid) {
            assert!(trace.rows.iter().all(|row| row.input > 0 && row.output > 0));
        }
    }
}
