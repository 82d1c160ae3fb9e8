//! `cairn replay` with users' files: the report starts with what was read, outputs are checked first, and Ctrl-C gives a
//! partial result.

use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::support::{CAIRN, RoleProcess, run_error};
use rustix::process::{Pid, Signal, kill_process};

/// Runs `cairn replay`; returns its standard output.
fn replay(args: &[&str]) -> String {
    let output = Command::new(CAIRN).arg("replay").args(args).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");
    String::from_utf8(output.stdout).unwrap()
}

fn written(folder: &Path, name: &str, text: &str) -> String {
    let path = folder.join(name);
    std::fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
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
    let file = written(folder.path(), "requests.jsonl", &log);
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
    let file = written(folder.path(), "lengths.csv", table);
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
    let json: serde_json::Value = serde_json::from_str(&replay(&[
        "--trace",
        &file,
        "--policies",
        "kv",
        "--seeds",
        "1",
        "--json",
    ]))
    .unwrap();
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
    // The trace doesn't exist either, so the path is checked before it is opened.
    let error = run_error(&["replay", "--trace", "/nonexistent/trace", "--html", missing]);
    assert!(error.contains("--html") && error.contains(missing), "{error}");
    let error = run_error(&["calibrate", "--engine", "http://127.0.0.1:1", "--output", missing]);
    assert!(error.contains("--output") && error.contains(missing), "{error}");
    let kept = written(folder.path(), "kept.html", "old");
    run_error(&["replay", "--trace", "/nonexistent/trace", "--html", &kept]);
    assert_eq!(std::fs::read_to_string(&kept).unwrap(), "old");
}

/// Interrupts `cairn replay` after a while. Returns what it printed to standard output and standard error.
fn interrupted_after(seconds: u64) -> (String, String) {
    let args = "replay --trace synthetic:agent --policies kv,random --seeds 100 --threads 1";
    let mut child = Command::new(CAIRN)
        .args(args.split(' '))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut printed = BufReader::new(child.stdout.take().unwrap());
    let mut text = String::new();
    // The signal is handled from the first line on.
    printed.read_line(&mut text).unwrap();
    std::thread::sleep(Duration::from_secs(seconds));
    let sent = Instant::now();
    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    printed.read_to_string(&mut text).unwrap();
    assert!(sent.elapsed() < Duration::from_secs(30));
    let output = child.wait_with_output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success() && errors.contains("interrupted"), "{errors}");
    (text, errors)
}

#[test]
fn interrupted_replay_prints_a_partial_result() {
    // All 200 simulations take far longer than this. On a slow machine, the first one may take longer than a second.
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
fn calibrate_writes_no_costs_that_explain_too_little() {
    let folder = tempfile::tempdir().unwrap();
    // All steps take no time, so only the network and the HTTP server are measured.
    let config = "listen = \"127.0.0.1:0\"\n[timing]\nspeed = 0.0\n[events]\nenabled = false\n";
    let engine = RoleProcess::start(folder.path(), "engine", "engine", config);
    let url = engine.ready["http"].as_str().unwrap().to_owned();
    let file = folder.path().join("timing.json");
    let error = run_error(&[
        "calibrate",
        "--engine",
        &url,
        "--repeat",
        "1",
        "--output",
        file.to_str().unwrap(),
    ]);
    assert!(
        error.contains("explain only") || error.contains("measure decoding"),
        "{error}"
    );
    assert!(!file.exists());
}
