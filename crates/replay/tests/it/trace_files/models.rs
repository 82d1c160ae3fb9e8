//! Models and adapters share no blocks, and users can choose a model.

use cairn_replay::trace::{ReadOptions, Trace, TraceError, read};

use crate::trace_files::{open, options};

/// The header and one request of each format that names models.
const FORMATS: [(&str, &str); 9] = [
    (
        "",
        r#"{"timestamp":0,"input_length":40,"output_length":1,"hash_ids":[1,2],"model":"NAME"}"#,
    ),
    (
        "",
        r#"{"request":{"model":"NAME","prompt":"TEXT"},"response":{"model":"x"}}"#,
    ),
    (
        "",
        r#"{"model":"NAME","conversations":[{"from":"human","value":"TEXT"},{"from":"gpt","value":"a"}]}"#,
    ),
    (
        "",
        r#"{"model":"NAME","messages":[{"role":"user","content":"TEXT"},{"role":"assistant","content":"a"}]}"#,
    ),
    (
        "",
        r#"{"model":"NAME","B":16,"sys":32,"requests":[{"t":0,"in":40,"out":1,"hr":[[1,2]]}]}"#,
    ),
    (
        "",
        r#"{"models":["x"],"B":16,"sys":32,"requests":[{"model":"NAME","t":0,"in":40,"out":1,"hr":[[1,2]]}]}"#,
    ),
    (
        "",
        r#"{"event":{"event_type":"request_end","request":{"model":"NAME","input_tokens":40,"output_tokens":1,
        "request_received_ms":1,"replay":{"trace_block_size":16,"input_sequence_hashes":[1,2]}}}}"#,
    ),
    ("time;Model Name;prompt\n", "0;NAME;TEXT"),
    ("model,input,output,hash_ids\n", "NAME,40,1,\"[1,2]\""),
];

/// Three requests with one prompt: two under one name, and one under another.
fn file((header, row): (&str, &str)) -> String {
    let row = row.replace("TEXT", &"word ".repeat(40)) + "\n";
    header.to_owned() + &["big", "small", "big"].map(|name| row.replace("NAME", name)).concat()
}

fn only(model: &str, text: &str) -> Result<Trace, TraceError> {
    read(
        "trace",
        text.as_bytes(),
        &ReadOptions {
            model: Some(model),
            ..options()
        },
    )
}

fn hits(trace: &Trace) -> u32 {
    trace.oracle_tokens().iter().sum()
}

#[test]
fn models_share_no_blocks_and_are_named() {
    for text in FORMATS.map(file) {
        let trace = open(text.as_bytes()).unwrap();
        assert_eq!(hits(&trace), 32, "{text}");
        let doubts = trace.summary().doubts.concat();
        assert!(
            doubts.contains(r#"2 models: "big" (2 requests), "small" (1 "#),
            "{text}: {doubts}"
        );
    }
}

#[test]
fn chosen_model_is_read_alone() {
    for text in FORMATS.map(file) {
        let trace = only("big", &text).unwrap();
        assert_eq!(
            (trace.rows.len(), hits(&trace), trace.summary().models.len()),
            (2, 32, 1),
            "{text}"
        );
        assert!(trace.summary().doubts.concat().contains(r#"leaves out "small""#));
        let error = only("bog", &text).unwrap_err().to_string();
        assert!(error.contains(r#"choose one of "big""#), "{error}");
    }
    assert!(
        only("big", "input,output\n1,1")
            .unwrap_err()
            .to_string()
            .contains("names no models")
    );
}

#[test]
fn adapters_and_cache_salts_share_no_blocks() {
    for format in [
        ("", r#"{"model":"m","cache_salt":"NAME","prompt":"TEXT"}"#),
        ("lora_name,prompt\n", "NAME,TEXT"),
        (
            "",
            "INFO 09-03 21:26:53 Received request a: prompt: 'TEXT', lora_request: LoRARequest(lora_name='NAME', lora_int_id=1).",
        ),
    ] {
        let trace = open(file(format).as_bytes()).unwrap();
        assert_eq!(hits(&trace), 32, "{format:?}");
        assert!(!trace.summary().to_string().contains("small"));
    }
}
