//! `cairn bench cluster` with short measurements.

use std::fmt::Write as _;

use cairn_testkit::write_file;

use crate::support::{run_json, words};

/// Number of requests in the trace. The requests share no prefix.
const REQUESTS: u64 = 4;
/// Prompt length of each request in tokens, with 512 tokens per `hash_id`.
const PROMPT_TOKENS: u64 = 2_048;

fn trace() -> String {
    let mut text = String::new();
    for number in 0..REQUESTS {
        let ids: Vec<u64> = (0..PROMPT_TOKENS / 512).map(|at| number * 1_000 + at).collect();
        writeln!(
            text,
            "{{\"timestamp\":{number},\"input_length\":{PROMPT_TOKENS},\"output_length\":1,\"hash_ids\":{ids:?}}}"
        )
        .unwrap();
    }
    text
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn cluster_benchmark_reports_all_results() {
    let folder = tempfile::tempdir().unwrap();
    let file = write_file(&folder, "trace.jsonl", trace());
    let seconds = std::env::var("CAIRN_BENCH_SECONDS").unwrap_or_else(|_| "1".to_owned());
    let args = "bench cluster --sources 8 --chain-blocks 256 --preload-blocks 32768 --follower-downtime-s 1 --json";
    let report = run_json(&words(args, &["--seconds", &seconds, "--trace", &file]));
    let value = |name: &str| {
        report[name]
            .as_f64()
            .unwrap_or_else(|| panic!("{name} is missing: {report}"))
    };
    assert!(value("changes_per_s") > 0.0, "{report}");
    assert!(value("visible_p99_ms") > 0.0, "{report}");
    assert!(value("node_cpu_ns_per_change") > 0.0, "{report}");
    assert!(value("bytes_per_change") < 6.0, "{report}");
    assert_eq!(report["memberships"], 32_768);
    assert!(value("node_memory_bytes") > 1e6, "{report}");
    assert!(value("node_disk_bytes") > 32_768.0, "{report}");
    assert!(value("view_cold_start_under_load_s") > 0.0, "{report}");
    assert!(value("catch_up_s") >= value("restore_s"), "{report}");
    // Each prompt is stored once, in blocks of 16 tokens.
    assert_eq!(report["trace_changes"], REQUESTS * PROMPT_TOKENS / 16);
    assert!(value("trace_bytes_per_change") > 4.0, "{report}");
}
