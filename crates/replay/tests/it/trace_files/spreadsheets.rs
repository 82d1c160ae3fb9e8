//! Rows of totals, and numbers with thousands separators, in tables and in JSON.

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::json;

use super::{open, rows};

/// The rows as a table and as JSON. `first` is the name of the first column.
fn files(first: &str, cells: &[[String; 3]]) -> [String; 2] {
    let table = String::from_iter(cells.iter().map(|row| format!("\"{}\"\n", row.join("\",\""))));
    let record =
        |[own, input, output]: &[String; 3]| json!({first: own, "prompt_tokens": input, "output_tokens": output});
    [
        format!("{first},prompt_tokens,output_tokens\n{table}"),
        serde_json::to_string_pretty(&Vec::from_iter(cells.iter().map(record))).unwrap(),
    ]
}

fn grouped(number: u32, separator: &str) -> String {
    match number {
        ..1_000 => number.to_string(),
        _ => format!("{}{separator}{:03}", grouped(number / 1_000, separator), number % 1_000),
    }
}

#[test]
fn random_spreadsheets_give_the_clean_trace() {
    for seed in 0..300 {
        let mut random = SmallRng::seed_from_u64(seed);
        let separator = *["", ",", ".", " ", "\u{a0}", "\u{202f}", "'", "_"]
            .choose(&mut random)
            .unwrap();
        let label = *[
            "Total",
            "TOTAL:",
            "Grand total",
            "Summe",
            "Total (all requests)",
            "合计",
        ]
        .choose(&mut random)
        .unwrap();
        let row = |first: &str, counts: [u32; 2], separator| {
            [
                first.to_owned(),
                grouped(counts[0], separator),
                grouped(counts[1], separator),
            ]
        };
        let (mut clean, mut saved, mut total) = (Vec::new(), Vec::new(), [0, 0]);
        let has_subtotals = random.random();
        for _ in 0..random.random_range(1..4) {
            let mut subtotal = [0, 0];
            for _ in 0..random.random_range(3..30) {
                let input = [random.random_range(1..9_000), random.random_range(1..2_000_000), 2_000];
                let input = if clean.is_empty() {
                    1_234
                } else {
                    *input.choose(&mut random).unwrap()
                };
                let counts = [input, random.random_range(1..900)];
                let time = format!("2026-03-02 09:{:02}:{:02}", clean.len() / 60, clean.len() % 60);
                clean.push(row(&time, counts, ""));
                saved.push(row(&time, counts, separator));
                subtotal = [0, 1].map(|at| subtotal[at] + counts[at]);
            }
            total = [0, 1].map(|at| total[at] + subtotal[at]);
            if has_subtotals {
                saved.push(row("Subtotal", subtotal, separator));
            }
        }
        saved.push(row(label, total, separator));
        let [input, output] = total.map(|sum| format!("{:.*}", seed as usize % 4, f64::from(sum) / clean.len() as f64));
        saved.push(["Average".to_owned(), input, output]);
        for first in ["timestamp", "name"] {
            for (saved, clean) in files(first, &saved).iter().zip(files(first, &clean)) {
                let trace = open(saved.as_bytes()).unwrap_or_else(|error| panic!("{error}\n{saved}"));
                assert_eq!(rows(&trace), rows(&open(clean.as_bytes()).unwrap()), "{saved}");
                assert!(trace.origin.notes.concat().contains("sum up other rows"), "{saved}");
                assert_eq!(trace.origin.unread_requests, 0, "{saved}");
            }
        }
    }
}

fn parsed(text: &str) -> Vec<[String; 3]> {
    let row = |row: &str| Vec::from_iter(row.split('|').map(str::to_owned)).try_into().unwrap();
    text.split(';').map(row).collect()
}

#[test]
fn row_with_one_sign_of_a_total_stays_with_a_note() {
    for (text, requests, is_noted) in [
        ("Total|30|3;a|10|1;b|20|2", 3, true),
        ("a|8|1;b|8|1;c|8|1;d|8|1;e|8|1;|40|5", 6, true),
        ("a|8|1;b|8|1;c|8|1;d|8|1;e|8|1;f|40|5;g|8|1", 7, false),
        ("sum|8|1;sum|8|1;sum|16|2", 3, false),
    ] {
        for file in files("name", &parsed(text)) {
            let trace = open(file.as_bytes()).unwrap();
            assert_eq!(trace.rows.len(), requests, "{file}");
            assert_eq!(trace.origin.notes.concat().contains("remove it"), is_noted, "{file}");
        }
    }
}

#[test]
fn sums_of_many_rows_need_no_label_and_statistics_follow() {
    let body = String::from_iter((1..=20).map(|n| format!("r{n}|{n}|2;")));
    for (end, requests) in [
        ("|210|40", 20),
        ("Total|210|40;Max|20|2", 20),
        ("Max|20|2;Total|210|40", 21),
    ] {
        for file in files("name", &parsed(&format!("{body}{end}"))) {
            assert_eq!(open(file.as_bytes()).unwrap().rows.len(), requests, "{file}");
        }
    }
    let round = format!("input,output\n{}2560,2560", "128,128\n".repeat(20));
    assert_eq!(open(round.as_bytes()).unwrap().rows.len(), 21);
}

#[test]
fn row_without_a_time_is_left_out_only_as_a_total() {
    for text in [
        "Total|99|9;0|10|1;5|20|2",
        "0|10|1;5|20|2;|30|3",
        "0|10|1;5|20|2;Yhteensä|30|3",
    ] {
        for file in files("time_ms", &parsed(text)) {
            assert_eq!(
                rows(&open(file.as_bytes()).unwrap()),
                [(0, 10, 1), (5, 20, 2)],
                "{file}"
            );
        }
    }
    let error = open(b"time,input,output\n0,10,1\n5,20,2\nYhteensa,99,9")
        .unwrap_err()
        .to_string();
    assert!(error.contains("line 4") && error.contains("remove it"), "{error}");
    let error = open(b"time,task,input,output\n0,sum,10,1\nsoon,sum,20,2")
        .unwrap_err()
        .to_string();
    assert!(error.contains("line 3"), "{error}");
}

#[test]
fn counts_with_two_readings_need_the_files_proof() {
    for text in ["0|512.000|20", "0|1,234|5,678", "0|1,234|5;1|1.234|5"] {
        for file in files("time_ms", &parsed(text)) {
            let error = open(file.as_bytes()).unwrap_err().to_string();
            assert!(
                error.contains("two ways") && error.contains("without separators"),
                "{error}"
            );
        }
    }
    let number = open(br#"{"time_ms": 0, "prompt_tokens": 1.234, "output_tokens": 5}"#);
    assert!(number.unwrap_err().to_string().contains("whole number"));
}

#[test]
fn separators_are_read_under_every_name() {
    for text in [
        r#"{"timestamp": 0, "input_length": "1,234", "output_length": "2 000"} {"timestamp": 0, "input_length": 9, "output_length": 9}"#,
        r#"{"input": "1,234", "output": "2,000"} {"input": "9", "output": "9"}"#,
        r#"{"input_tokens": "34", "cache_read_input_tokens": "1,200", "output_tokens": "2,000"}"#,
    ] {
        let requests = rows(&open(text.as_bytes()).unwrap());
        assert!(requests.iter().any(|row| (row.1, row.2) == (1_234, 2_000)), "{text}");
    }
    let answer = open(br#"{"input": "What is 2,000 - 766?", "output": "1,234"}"#).unwrap();
    assert_eq!(rows(&answer), [(0, 5, 1)]);
}

#[test]
fn unreadable_and_split_counts_are_named() {
    for (text, value) in [
        (r#"{"prompt_tokens": "1.2k"} {"prompt_tokens": "9"}"#, "1.2k"),
        (r#"{"prompt_tokens": 9, "output_tokens": "12 tokens"}"#, "12 tokens"),
        ("time,input,output\n0,9,5\n1,1,234,5", "line 3, 1,234"),
    ] {
        let notes = open(text.as_bytes()).unwrap().origin.notes;
        assert!(
            notes
                .iter()
                .any(|note| note.contains(value) && note.contains("separator")),
            "{notes:?}"
        );
    }
}

#[test]
fn joined_tables_may_repeat_their_header() {
    let trace = open(b"time_ms,input,output\n0,9,5\ntime_ms,input,output\n1,8,5").unwrap();
    assert_eq!(rows(&trace), [(0, 9, 5), (1, 8, 5)]);
}

#[test]
fn request_with_a_date_is_no_total_by_its_name() {
    for (name, input, output) in [("compute mean", 8, 1), ("Max", 16, 2)] {
        let first = "2026-03-02 09:00:00,chat,8,1\n2026-03-02 09:00:01,chat,8,1\n";
        let rest = String::from_iter((2..6).map(|at| format!("2026-03-02 09:00:0{at},{name},{input},{output}\n")));
        let file = format!("timestamp,task,prompt_tokens,output_tokens\n{first}{rest}");
        assert_eq!(open(file.as_bytes()).unwrap().rows.len(), 6, "{file}");
    }
}

#[test]
fn label_that_comes_again_ends_the_statistics() {
    let text = "a|10|1;b|20|2;Subtotal|30|3;Max|7|1;Max|8|1;Max|9|1";
    for file in files("name", &parsed(text)) {
        assert_eq!(open(file.as_bytes()).unwrap().rows.len(), 4, "{file}");
    }
}

#[test]
fn numeric_time_tells_a_request_from_a_total() {
    let unix = [1_700_000_000.0, 1_700_000_001.0, 1_700_000_002.0];
    for (times, rest, requests) in [
        (
            unix,
            &[("mean", 1_700_000_003.0, 8), ("summary", 1_700_000_004.0, 8)][..],
            5,
        ),
        ([0.0, 1.0, 2.0], &[("mean", 3.0, 8), ("Max", 4.0, 8)], 5),
        ([0.0, 0.1, 0.2], &[("sum", 0.5, 24)], 4),
        ([9.0, 8.0, 7.0], &[("mean", 6.0, 8)], 4),
        (unix, &[("Total", 5_100_000_003.0, 24), ("Max", unix[2], 8)], 3),
        (unix, &[("Average", unix[1], 8)], 3),
        ([0.0, 5.0, 10.0], &[("Total", 0.0, 24)], 3),
    ] {
        let all = || {
            times
                .map(|time| ("qa", time, 8))
                .into_iter()
                .chain(rest.iter().copied())
        };
        let table = all().map(|(task, time, input)| format!("{time},{task},{input},{input}\n"));
        let log = all().map(|(task, time, input)| {
            json!({"timestamp": time, "task": task, "prompt_tokens": input, "output_tokens": input}).to_string() + "\n"
        });
        let table = format!(
            "timestamp,task,prompt_tokens,output_tokens\n{}",
            String::from_iter(table)
        );
        for file in [table, String::from_iter(log)] {
            assert_eq!(open(file.as_bytes()).unwrap().rows.len(), requests, "{file}");
        }
    }
}
