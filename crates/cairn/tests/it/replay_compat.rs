//! The options and JSON fields of `cairn replay` that scripts rely on.

use std::process::Command;

use crate::support::{CAIRN, run_json};

#[test]
fn advice_always_has_cpu_tier_and_prefix() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("trace");
    let table = "timestamp,input,output\n0,10,1\n1500,20,2\n";
    let blocks = r#"{"timestamp":0,"input_length":512,"output_length":1,"hash_ids":[1]}"#;
    let page = format!("--html={}", folder.path().join("page").display());
    // No tier can help the table, and none is larger than the second fleet's.
    for (trace, more) in [(table, page.as_str()), (blocks, "--cpu-tokens=5000")] {
        std::fs::write(&file, trace).unwrap();
        let command = "replay --advise --json --capacity-tokens=2000 --kv-bytes-per-token=1000000000 --trace";
        let args: Vec<&str> = command.split(' ').chain([file.to_str().unwrap(), more]).collect();
        let advice = run_json(&args);
        for figures in [&advice["cpu_tier"], &advice["prefix"]["figures"]] {
            assert!(figures["ttft_ms"]["p90"].as_f64() > Some(0.0), "{advice}");
            assert!(figures["hit"] == 0.0 && figures["utilisation"].is_number(), "{advice}");
        }
        assert_eq!(advice["summary"]["assumed_time_unit"], "milliseconds");
    }
}

#[test]
fn page_named_dash_is_written_with_a_warning() {
    let folder = tempfile::tempdir().unwrap();
    let args = "replay --trace synthetic:rag --requests 1 --policies kv --seeds 1 --html -".split(' ');
    let output = Command::new(CAIRN).args(args).current_dir(&folder).output().unwrap();
    assert!(output.status.success() && folder.path().join("-").exists());
    assert!(String::from_utf8_lossy(&output.stderr).contains("a file named `-`"));
}
