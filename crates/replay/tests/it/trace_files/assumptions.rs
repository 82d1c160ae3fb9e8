//! Doubtful input that can be read is read, and the report names each assumption.

use cairn_replay::trace::{TimeUnit, Trace};
use serde_json::json;

use super::{open, open_in, rows};

const TWO_ROWS: [(u64, u32, u32); 2] = [(0, 10, 1), (1_500, 20, 2)];
const MOONCAKE: &str = r#"{"timestamp":0,"input_length":10,"output_length":1,"conversations":[]}
{"timestamp":1500,"input_length":20,"output_length":2}"#;

fn assumes(trace: &Trace, unit: &str) -> bool {
    let summary = trace.summary().to_string();
    summary
        .lines()
        .next()
        .unwrap()
        .contains(&format!("assumed to be {unit}"))
}

fn tar(files: &[(&str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        archive.append_data(&mut header, name, text.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap()
}

#[test]
fn first_line_names_an_assumed_unit() {
    for (column, first, second, unit) in [
        ("timestamp", "0", "1500", Some("milliseconds")),
        ("arrived", "-500", "1000", Some("milliseconds")),
        ("time", "1700000000000", "1700000001500", Some("milliseconds")),
        ("time", "1700000000", "1700000001.5", Some("seconds")),
        ("time_ms", "1700000000", "1700001500", None),
        ("time_s", "0", "1.5", None),
        ("time", "1900-01-01 00:00:00", "1900-01-01 00:00:01.5", None),
    ] {
        let table = format!("{column},input,output\n{first},10,1\n{second},20,2\n");
        let trace = open(table.as_bytes()).unwrap();
        assert_eq!(rows(&trace), TWO_ROWS, "{table}");
        assert_eq!(assumes(&trace, unit.unwrap_or("")), unit.is_some(), "{table}");
    }
    let given = open_in(TimeUnit::Seconds, b"time_ms,input,output\n0,10,1\n1.5,20,2\n");
    assert!(rows(&given) == TWO_ROWS && !assumes(&given, ""));
}

#[test]
fn mooncake_trace_may_have_500_requests_per_second() {
    let lines = (0..=500).map(|at| format!(r#"{{"timestamp":{},"input_length":9,"output_length":1}}"#, at * 2));
    let trace = open(lines.collect::<String>().as_bytes()).unwrap();
    assert!(rows(&trace)[500].0 == 1_000 && assumes(&trace, "milliseconds"));
}

#[test]
fn bailian_trace_has_seconds_and_sessions() {
    let requests = [(9, 7, 61.114), (3, -1, 0.0), (4, -1, 0.5), (7, 3, 30.0)];
    let json = requests.map(|(chat, parent, at)| {
        format!(r#"{{"chat_id":{chat},"parent_chat_id":{parent},"timestamp":{at},"input_length":20,"output_length":1,"hash_ids":[1,{chat}]}}"#)
    });
    let table = requests.map(|(chat, parent, at)| format!("\n{chat},{parent},{at},20,1,\"[1,{chat}]\""));
    let header = "chat_id,parent_chat_id,timestamp,input_length,output_length,hash_ids".to_owned();
    for text in [
        json.concat(),
        json.concat().replace("-1", "null"),
        header + &table.concat(),
    ] {
        let trace = open(text.as_bytes()).unwrap();
        let read: Vec<_> = trace.rows.iter().map(|row| (row.at.0 / 1_000, row.session)).collect();
        assert_eq!(read, [(0, 1), (500, 2), (30_000, 1), (61_114, 1)], "{text}");
        assert_eq!((trace.origin.format.as_str(), trace.block), ("Bailian trace", 16));
        assert!(assumes(&trace, "seconds"));
    }
}

#[test]
fn further_columns_never_make_a_table_unreadable() {
    for (column, cell, note) in [
        ("hash_ids", "1 2 3", "hash_ids"),
        ("hash_ids", "\"[1,2,3]\"", "--trace-block-size"),
        ("messages", "[redacted]", "messages"),
        ("request_time", "0.3", "times or numbers of tokens: request_time"),
        ("line", "\"POST /v1/completions\"", "(table)"),
    ] {
        let table = format!("timestamp,input,output,{column}\n0,10,1,{cell}\n1500,20,2,{cell}\n");
        let trace = open(table.as_bytes()).unwrap();
        assert_eq!(rows(&trace), TWO_ROWS, "{table}");
        assert!(trace.summary().to_string().contains(note), "{}", trace.summary());
    }
}

#[test]
fn doubtful_times_get_a_note() {
    for (first, second, ms, note) in [
        ("1.72E+12", "1.720001E+12", 1_000_000, "spreadsheet"),
        ("23-11-30 23:59:59", "23-12-01 00:00:00", 1_000, "century"),
        ("0", "40000000000", 40_000_000_000, "more than a year"),
    ] {
        let trace = open(format!("time,input,output\n{first},1,1\n{second},1,1").as_bytes()).unwrap();
        assert_eq!(rows(&trace)[1].0, ms);
        assert!(trace.origin.notes[0].contains(note), "{}", trace.summary());
    }
}

#[test]
fn archive_may_have_notes_long_names_and_two_formats() {
    let (notes, name) = (("notes.txt", "From Monday."), "folder/".repeat(20) + "a.jsonl");
    let trace = open(&tar(&[notes, (&name, MOONCAKE), ("stats.csv", "time,gpu\n1,2")])).unwrap();
    assert_eq!(rows(&trace), TWO_ROWS);
    assert!(trace.origin.notes[0].contains("notes.txt"));
    let session = r#"{"requests":[{"t":0,"in":9,"out":1,"hash_ids":[]}]}"#;
    let mixed = open(&tar(&[("a.json", session), ("b.jsonl", MOONCAKE)])).unwrap();
    assert_eq!((mixed.rows.len(), &rows(&mixed)[..2]), (3, &TWO_ROWS[..]));

    let error = |bytes: &[u8]| open(bytes).unwrap_err().to_string();
    assert!(error(&tar(&[notes])).contains("notes.txt: the file is neither"));
    assert!(error(&tar(&[notes])[..600]).contains("copy the whole file"));
    assert!(error(&tar(&[(&"a".repeat(2 << 20), "")])).contains("larger than 1 MiB"));
}

#[test]
fn guessed_unit_gives_a_likely_rate_and_a_doubt() {
    let mooncake = r#"{"timestamp":AT,"input_length":9,"output_length":1}"#;
    for (header, row, step, decimals, seconds) in [
        ("arrived_at,input,output\n", "AT,9,1", 0.4, 6, 40.0),
        ("arrived_at,input,output\n", "AT,9,1", 0.4, 0, 40.0),
        ("arrived_at,input,output\n", "AT,9,1", 400.5, 0, 40.05),
        ("", r#"{"ts":AT,"input":9,"output":1}"#, 0.75, 3, 75.0),
        ("", mooncake, 0.4, 6, 40.0),
        ("", mooncake, 10.5, 1, 1.05),
    ] {
        let lines = (0..=100).map(|n| row.replace("AT", &format!("{:.decimals$}", f64::from(n) * step)) + "\n");
        let summary = open((header.to_owned() + &lines.collect::<String>()).as_bytes())
            .unwrap()
            .summary();
        assert!((summary.duration_s - seconds).abs() < 1e-6, "{row}, {step}: {summary}");
        assert!(summary.doubts[0].contains("--time-unit"), "{summary:?}");
        let is_coarse = decimals == 0 && step < 1.0;
        assert_eq!(summary.doubts.concat().contains("whole seconds"), is_coarse);
    }
}

#[test]
fn complete_mooncake_trace_has_no_doubts() {
    for block in [16, 64, 128, 512, 48] {
        let named = if block == 48 { r#","block_size":48"# } else { "" };
        let lines = (0..100).map(|n| {
            let (at, input, ids) = (n / 3, n * block + 5, (0..n).collect::<Vec<u32>>());
            format!(
                r#"{{"timestamp":{at},"input_length":{input},"output_length":1,"hash_ids":{ids:?},"model":"m"{named}}}"#
            )
        });
        let trace = open(lines.collect::<String>().as_bytes()).unwrap();
        assert_eq!(
            (trace.block, rows(&trace)[99].0, trace.summary().doubts),
            (block, 33, vec![])
        );
    }
}

#[test]
fn each_gap_in_a_file_is_a_doubt() {
    for (text, doubt) in [
        ("prompt_tokens,completion_tokens\n900,20\n", "no times"),
        ("Text\nsent_at;input;output\n1;900;20\n", "--field time=sent_at"),
        (r#"{"input_length":900,"output_length":20}"#, "no times"),
        (r#"{"input":900,"n_out":20}"#, "--field output-tokens"),
        (
            r#"{"prompt_tokens":9,"input":["a","b"]}"#,
            "neither a text, nor messages",
        ),
        ("prompt_tokens,output,input\n9,1,[{}]\n", "--field messages=input"),
        (r#"{"input":900,"tags":{"model":"a"}}"#, "--field model=tags.model"),
        (r#"{"input":900,"prompt":"[redacted]"}"#, "Every prompt counts as new"),
        (
            r#"{"input":900,"prompt":"a b c d e f g h i j k l m n o p ..."}"#,
            "less than half",
        ),
        (
            r#"{"requests":[{"t":0,"in":9,"out":1}]}"#,
            "start times of sessions are random",
        ),
    ] {
        let doubts = open(text.as_bytes()).unwrap().summary().doubts;
        assert!(doubts.concat().contains(doubt), "{text}: {doubts:?}");
    }
    let trace = open(&tar(&[("sums.csv", "input,output\n30,3"), ("a.jsonl", MOONCAKE)])).unwrap();
    assert!(rows(&trace) == TWO_ROWS && trace.origin.notes[0].contains("tables without times"));
}

#[test]
fn unknown_json_fields_are_listed_with_the_remedy() {
    for text in [
        r#"{"arrival_time":1,"n_in":900,"n_out":20}"#,
        r#"{"data":[{"sizes":{"n_in":900}}]}"#,
        r#"{"timestamp":1,"n_in":900,"output_length":20}"#,
    ] {
        let error = open(text.as_bytes()).unwrap_err().to_string();
        assert!(
            error.contains("--field prompt-tokens=") && error.contains("n_in"),
            "{error}"
        );
    }
}

#[test]
fn origin_counts_unread_requests_but_not_failed_ones() {
    let origin = open(b"input,output,status\n9,1,200\n0,1,200\n9,0,503\n")
        .unwrap()
        .origin;
    assert_eq!((origin.times_are_invented, origin.unread_requests), (true, 1));
    assert!(!open(MOONCAKE.as_bytes()).unwrap().origin.times_are_invented);
}

#[test]
fn messages_are_read_under_each_name_of_a_prompt() {
    let system = "word ".repeat(200);
    let repeated = |name: &str| {
        let record = |n: u32| {
            let messages = json!([{"role": "system", "content": system}, {"role": "user", "content": n.to_string()}]);
            json!({"time_s": n, "request": {name: messages}, "prompt_tokens": 203, "output_tokens": 1}).to_string()
        };
        let log = String::from_iter((0..10).map(record));
        open(log.as_bytes()).unwrap().summary().repeated
    };
    assert!(repeated("messages") > Some(0.8));
    assert_eq!([repeated("input"), repeated("prompt")], [repeated("messages"); 2]);
}
