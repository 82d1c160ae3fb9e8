//! `cairn replay --trial-against`.

use cairn_testkit::assert_contains;

use crate::support::{run, run_error, run_json, words};

const REPLAY: &str = "replay --trace synthetic:rag --requests 2000 --block-size 128 --engines 8";

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn rehearsal_gives_text_json_and_a_page() {
    let (folder, trial) = (
        tempfile::tempdir().unwrap(),
        "--trial-against random --trial-spare 2 --trial-slice 30s",
    );
    let page = folder.path().join("trial.html");
    let line = format!("{REPLAY} {trial} --slo-ttft 400ms --gpus-per-engine 4 --gpu-price 2.50EUR");
    let json = run_json(&words(&line, &["--json", "--html", page.to_str().unwrap()]));
    assert!(
        json["verdict"] == "better" && json["schedule"]["slice_ms"] == 30_000,
        "{json}"
    );
    let sentence = json["sentence"].as_str().unwrap();
    assert_contains!(sentence, "On 6 of 8 simulated engines, Cairn met the SLOs for");
    for document in [run(&words(&line, &[])), std::fs::read_to_string(page).unwrap()] {
        assert_contains!(document, sentence, "Cairn served alone on 6 simulated engines");
        assert_contains!(document, "2 engines with 8 GPUs, or 14,600EUR in a month");
    }
}

#[test]
fn impossible_rehearsal_names_the_remedy() {
    for (options, remedy) in [
        ("--trial-against random", "add --slo-ttft"),
        ("--trial-against nobody --slo-ttft 1s", "--trial-against is invalid"),
        ("--trial-against random --slo-ttft 1s --trial-spare 8", "give at most 7"),
        (
            "--trial-against random --slo-ttft 1s --trial-slice 1h",
            "the slices shorter",
        ),
        (
            "--trial-against random --slo-ttft 1s --trial-floor 80",
            "give a percentage with its sign",
        ),
        (
            "--trial-against random --slo-ttft 1s --scenario scale-in",
            "a fixed number of engines",
        ),
    ] {
        assert_contains!(run_error(&words(&format!("{REPLAY} {options}"), &[])), remedy);
    }
}
