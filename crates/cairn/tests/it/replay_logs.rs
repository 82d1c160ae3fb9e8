//! `cairn replay` with users' files: the report starts with what was read, outputs are checked first, and Ctrl-C gives a
//! partial result.

use std::process::Stdio;
use std::time::Duration;

use cairn_testkit::{Process, Signal, write_file};

use crate::support::{cairn, run, run_error, run_json, words};

/// Runs `cairn replay`; returns the standard output.
fn replay(args: &[&str]) -> String {
    run(&words("replay", args))
}

#[test]
fn report_starts_with_what_was_read() {
    let folder = tempfile::tempdir().unwrap();
    let system = "You are a helpful assistant of the support team. ".repeat(40);
    let log: String = (0..40)
        .map(|at| {
            let time = format!("2024-05-10T10:00:{at:02}.500+00:00");
            let messages = serde_json::json!([{"role": "system", "content": system}, {"role": "user", "content": format!("question {at}")}]);
            let usage = serde_json::json!({"prompt_tokens": 420, "completion_tokens": 20});
            serde_json::json!({"timestamp": time, "messages": messages, "usage": usage}).to_string() + "\n"
        })
        .collect();
    let file = write_file(&folder, "requests.jsonl", &log);
    let printed = replay(&["--trace", &file, "--policies", "kv", "--seeds", "1"]);
    let first = printed.lines().next().unwrap();
    assert!(first.contains("40 requests in 39.0 s, 1.0 per second"), "{printed}");
    let share = first
        .split(" % of them repeat")
        .next()
        .unwrap()
        .rsplit(' ')
        .next()
        .unwrap();
    let share: f64 = share.parse().unwrap();
    assert!((40.0..98.0).contains(&share), "{printed}");
    assert!(printed.contains("--tokenizer"), "{printed}");

    let table = "timestamp_s,prompt_tokens,completion_tokens\n0,100,9\n1,100,9\n3,100,9\n";
    let file = write_file(&folder, "lengths.csv", table);
    let printed = replay(&["--trace", &file, "--policies", "kv,random", "--seeds", "1"]);
    assert!(printed.lines().next().unwrap().contains("doesn't show"), "{printed}");
    let advice = replay(&["--trace", &file, "--advise", "--model", "reference"]);
    assert!(
        !advice.contains("first time") && !advice.contains("PrefixLength") && advice.contains("can't be judged"),
        "{advice}"
    );
    let compared = replay(&["--trace", &file, "--compare", "kv,random", "--seeds", "1"]);
    assert!(
        compared.contains("ttft_ms.p90") && !compared.contains("hit "),
        "{compared}"
    );
    let json = run_json(&words("replay --policies kv --seeds 1 --json --trace", &[&file]));
    assert_eq!(
        (&json["summary"]["requests"], &json["summary"]["repeated"]),
        (&3.into(), &serde_json::Value::Null)
    );
}

#[test]
fn output_paths_are_checked_before_the_run() {
    let folder = tempfile::tempdir().unwrap();
    let missing = folder.path().join("missing/report.html");
    let missing = missing.to_str().unwrap();
    // The trace doesn't exist either, so the path is checked before the trace is opened.
    let error = run_error(&["replay", "--trace", "/nonexistent/trace", "--html", missing]);
    assert!(error.contains("--html") && error.contains(missing), "{error}");
    let error = run_error(&["calibrate", "--engine", "http://127.0.0.1:1", "--output", missing]);
    assert!(error.contains("--output") && error.contains(missing), "{error}");
    let kept = write_file(&folder, "kept.html", "old");
    run_error(&["replay", "--trace", "/nonexistent/trace", "--html", &kept]);
    assert_eq!(std::fs::read_to_string(&kept).unwrap(), "old");
}

/// Interrupts `cairn replay` after a while. Returns the standard output and standard error.
fn interrupted_after(seconds: u64) -> (String, String) {
    let args = "replay --trace synthetic:agent --policies kv,random --seeds 100 --threads 1";
    let mut child = Process::spawn(cairn(&words(args, &[])).stdout(Stdio::piped()).stderr(Stdio::piped()));
    // The signal is handled from the first line on.
    child.first_line();
    std::thread::sleep(Duration::from_secs(seconds));
    child.signal(Signal::INT);
    let status = child.exit_status();
    let text = std::io::read_to_string(child.stdout.take().unwrap()).unwrap();
    let errors = std::io::read_to_string(child.stderr.take().unwrap()).unwrap();
    assert!(!status.success() && errors.contains("interrupted"), "{errors}");
    assert!(!text.contains("\nrandom "), "it went on to the last policy: {text}");
    (text, errors)
}

#[test]
fn interrupted_replay_prints_a_partial_result() {
    // All 200 simulations take far longer than this. On a slow machine, the first simulation may take longer than a
    // second.
    let mut printed = Vec::new();
    for seconds in [1, 4, 16] {
        let (text, errors) = interrupted_after(seconds);
        if text.lines().any(|line| line.starts_with("kv ")) {
            return;
        }
        printed.push((text, errors));
    }
    panic!("no partial result: {printed:?}");
}

#[test]
fn slots_and_streaming_change_a_replay() {
    let line = "replay --trace synthetic:chat --requests 300 --speed 4 --engines 3 --policies kv --seeds 1 --json";
    let with = |more: &[&str]| run(&words(line, more));
    let (default, few) = (with(&[]), with(&["--max-num-seqs", "2"]));
    assert_eq!(default, with(&["--max-num-seqs", "256"]));
    assert_ne!(default, few);
    assert_ne!(few, with(&["--max-num-seqs", "2", "--slots-known"]));
    assert_ne!(default, with(&["--no-stream"]));
    for (more, remedy) in [
        ("--max-num-seqs 0", "1 to 1048576"),
        ("--max-num-seqs 2 --model reference", "--model default"),
    ] {
        let error = run_error(&words(line, &words(more, &[])));
        assert!(error.contains("--max-num-seqs") && error.contains(remedy), "{error}");
    }
}
