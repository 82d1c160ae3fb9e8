//! Fields and units of times are judged by their values.

use cairn_replay::trace::{ReadOptions, TimeUnit, read};
use cairn_testkit::assert_contains;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::{open, open_in, options, rows};

/// A log of 100 requests as a table and as JSON lines.
fn logs(names: [&str; 3], values: impl Fn(f64) -> [f64; 3]) -> [String; 2] {
    let ([a, b, c], records) = (names, || (0..100).map(|n| values(f64::from(n))));
    let table = records().map(|[x, y, z]| format!("9,1,{x},{y},{z}"));
    let json =
        records().map(|[x, y, z]| format!(r#"{{"input_length":9,"output_length":1,"{a}":{x},"{b}":{y},"{c}":{z}}}"#));
    [
        format!(
            "input_length,output_length,{a},{b},{c}\n{}",
            Vec::from_iter(table).join("\n")
        ),
        Vec::from_iter(json).join("\n"),
    ]
}

fn notes_or_error(log: &str) -> String {
    open(log.as_bytes()).map_or_else(|error| error.to_string(), |trace| trace.origin.notes.join(" "))
}

#[test]
fn advice_names_arrivals_and_never_durations() {
    for (names, start, scale, advised) in [
        (["generation_time", "finish_time", "launch_time"], 1.7e9, 1.0, true),
        (["gpu_time", "done", "sent"], 1.7e9, 1e9, true),
        (["gpu_time", "end_time", "send_time"], 0.0, 1.0, true),
        (["request_time", "done", "created_at"], 1.7e9, 1.0, true),
        (["gpu_time", "queue_time", "row"], 0.0, 1.0, false),
    ] {
        for log in logs(names, |n| [(1.0 + n * 3.0 % 7.0) * scale, start + n + 5.0, start + n]) {
            let notes = notes_or_error(&log);
            let advice = notes
                .split_once("--field time=")
                .and_then(|(_, rest)| rest.split(' ').next());
            assert_eq!(advice, advised.then_some(names[2]), "{names:?}: {notes}");
        }
    }
}

#[test]
fn unit_is_read_if_no_other_is_likely() {
    for (start, step, gap_ms) in [
        (0.0, 1.4e3, 1_400),
        (9e6, 0.25, 250),
        (1.7e9, 3_600.0, 3_600_000),
        (46_000.0, 1.0 / 8_192.0, 10_546),
    ] {
        for log in logs(["timestamp", "a", "b"], |n| [start + n * step, 0.0, 0.0]) {
            assert_eq!(rows(&open(log.as_bytes()).unwrap())[1].0, gap_ms, "{start} {step}");
        }
    }
}

#[test]
fn unit_in_doubt_is_asked_for() {
    for (start, step, pause, unit, gap_ms) in [
        (9e6, 0.25, 10_800.0, TimeUnit::Seconds, 250),
        (9e6, 1.25, 10_800.0, TimeUnit::Seconds, 1_250),
        (0.0, 2.0, 0.0, TimeUnit::Seconds, 2_000),
        (0.0, 300.5, 0.0, TimeUnit::Seconds, 300_500),
        (46_000.0, 0.25, 0.0, TimeUnit::Seconds, 250),
        (0.0, 17.0, 0.0, TimeUnit::Milliseconds, 17),
        (0.0, 6e4, 0.0, TimeUnit::Microseconds, 60),
        (2e9, 1.4e6, 0.0, TimeUnit::Microseconds, 1_400),
        (5e12, 1.4e9, 0.0, TimeUnit::Nanoseconds, 1_400),
    ] {
        let time = |n: f64| start + n * step + if n < 98.0 { 0.0 } else { pause };
        for log in logs(["start_time", "a", "b"], |n| [time(n), 0.0, 0.0]) {
            assert_contains!(notes_or_error(&log), "Name the unit with --time-unit");
            assert_eq!(rows(&open_in(unit, log.as_bytes()))[1].0, gap_ms, "{start} {step}");
        }
    }
}

#[test]
fn error_names_the_records_whose_time_is_odd() {
    const DATE: &str = r#""start_time":"2026-03-02T09:00:00Z","#;
    const NUMBER: &str = r#""start_time":1772442000.5,"#;
    let log = |usual: &str, odd: &str, lines: std::ops::RangeInclusive<usize>| {
        let record = |line| {
            format!(
                r#"{{{}"input":{line},"output":1}}"#,
                if lines.contains(&line) { odd } else { usual }
            )
        };
        Vec::from_iter((1..=30).map(record)).join("\n")
    };
    for lines in [1..=2, 7..=8, 29..=30] {
        for (usual, odd) in [(NUMBER, ""), (NUMBER, DATE), (DATE, NUMBER)] {
            let error = open(log(usual, odd, lines.clone()).as_bytes()).unwrap_err().to_string();
            assert!(error.starts_with(&format!("line {}: time", lines.start())), "{error}");
            assert_contains!(error, "in 2 of the requests");
        }
    }

    let mostly_untimed = log(NUMBER, "", 1..=25);
    assert_contains!(notes_or_error(&mostly_untimed), "--field time=start_time leaves out");
    let fields = ["time=start_time".parse().unwrap()];
    let named = ReadOptions {
        fields: &fields,
        ..options()
    };
    assert_eq!(read("log", mostly_untimed.as_bytes(), &named).unwrap().rows.len(), 5);
}

#[test]
fn nan_and_infinity_are_missing_values() {
    for log in [
        r#"{"ts":0,"input":9,"output":1,"cost":NaN,"range":[-Infinity,Infinity],"model":"\"NaN"}"#,
        r#"{"timestamp":0,"input_length":9,"output_length":1,"cost":NaN,"model":"\"NaN"}"#,
        r#"{"ts":0,"usage":"{\"input\":9,\"output\":1,\"cost\":NaN}","model":"\"NaN"} {"ts":1,"input":NaN}"#,
        "ts,input,output,model\n0,9,1,\"\"\"NaN\"\n1,NaN,NaN,",
    ] {
        let trace = open(log.as_bytes()).unwrap();
        assert_eq!(
            (rows(&trace), &*trace.origin.models[0].name),
            (vec![(0, 9, 1)], "\"NaN"),
            "{log}"
        );
    }
}

#[test]
fn random_strings_next_to_nan_are_unchanged() {
    const PARTS: [&str; 6] = ["NaN", "-Infinity", "\"", "\\", "é", "}"];
    for seed in 0..300 {
        let mut random = SmallRng::seed_from_u64(seed);
        let name: String = (0..4).map(|_| PARTS[random.random_range(0..PARTS.len())]).collect();
        let text = serde_json::Value::from(name.as_str());
        let log = format!(r#"{{"a":NaN,"model":{text},"b":[{text},Infinity],"ts":0,"input":9,"output":1}}"#);
        assert_eq!(
            *open(log.as_bytes()).unwrap().origin.models[0].name,
            *name,
            "seed {seed}"
        );
    }
}

#[test]
fn rising_duration_is_never_advised_for_the_time() {
    let advice = |log: &str| {
        let notes = notes_or_error(log);
        let (_, rest) = notes.split_once("--field time=")?;
        rest.split(' ').next().map(str::to_owned)
    };
    // `request_time` is taken for the time at first.
    for duration in ["first_chunk_time", "gpu_time", "request_time"] {
        for (clock, start) in [("record_time", 14_592_657.8), ("t", 0.0), ("send_time", 0.0)] {
            for (scale, noise) in [(0.01, 0.1), (10.0, 0.1), (0.01, 0.0)] {
                let rising = |n: f64| scale * (3.0 + n) * (1.0 + noise * (n * 3.0 % 7.0));
                for log in logs([duration, clock, "row"], |n| [rising(n), start + n, n]) {
                    let is_doubtful = duration != "request_time" || noise > 0.0;
                    let expected = is_doubtful.then_some(clock);
                    assert_eq!(advice(&log).as_deref(), expected, "{duration} {clock} {scale} {noise}");
                }
            }
        }
    }
    for log in logs(["first_chunk_time", "a", "b"], |n| [1.0 + n, 0.0, 0.0]) {
        assert_eq!(advice(&log), None);
    }
    // The log is in the order in which the requests ended.
    for log in logs(["t1_time", "t0_time", "b"], |n| {
        [900.0 + n, 899.0 + n - n * 3.0 % 7.0, 0.0]
    }) {
        assert_eq!(advice(&log).as_deref(), Some("t0_time"));
    }
}
