//! `cairn bench live --engine` on simulated engines that the test has started. tests/paced/test_proof.py has real ones.

use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use cairn_testkit::{assert_contains, eventually_blocking};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::bench_live::install_relay;
use crate::support::{RoleProcess, cairn, items, metric_at, post, roles, run_error, signal, tokens, words};

/// Options for runs of 24 requests, which meet these SLOs on any machine.
const SHORT: &str = "--duration 2s --rate 12 --step-tokens 8192";
const COMMAND: &str = "bench live --load synthetic:system-prompts --slo-ttft 60s --slo-tpot 1s --max-output-tokens 4 \
                       --timing llama-8b-h100 --json";

/// Two engines, and a rival that relays everything to the first.
struct Fleet {
    folder: TempDir,
    engines: [(RoleProcess, String); 2],
}

impl Fleet {
    fn start(config: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        install_relay(&folder.path().join("smg"), "smg 9.9");
        let engines = ["a", "b"].map(|name| roles::engine(folder.path(), name, config));
        Self { folder, engines }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.folder.path().join("proof").join(name)
    }

    fn prove(&self, options: &str) -> Child {
        let mut command = cairn(&words(&format!("{COMMAND} {options}"), &[]));
        for (_, url) in &self.engines {
            command.args(["--engine", url]);
        }
        command.arg("--compare-venv").arg(self.folder.path());
        command.arg("--output").arg(self.file(""));
        command.arg("--html").arg(self.file("proof.html"));
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    fn served(&self) -> f64 {
        let count = |url: &str| metric_at(url, "vllm:time_to_first_token_seconds_count");
        self.engines.iter().map(|(_, url)| count(url)).sum()
    }

    /// Waits until a run has sent requests, after `file` was written.
    fn wait_for_run_after(&self, file: &str) {
        eventually_blocking("the file is written", || self.file(file).exists());
        let before = self.served();
        eventually_blocking("the run sends requests", || self.served() > before + 3.0);
    }
}

/// The exit code, the report and standard error.
fn end(process: Child) -> (Option<i32>, Value, String) {
    let output = process.wait_with_output().unwrap();
    let report = serde_json::from_slice(&output.stdout).unwrap_or_default();
    (output.status.code(), report, String::from_utf8(output.stderr).unwrap())
}

fn documents(file: &Path) -> Vec<Value> {
    let text = std::fs::read_to_string(file).unwrap();
    let all = serde_json::Deserializer::from_str(&text).into_iter();
    all.collect::<Result<_, _>>().unwrap()
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn each_router_plays_the_predicted_load_with_new_prompts() {
    let fleet = Fleet::start("");
    let (code, report, errors) = end(fleet.prove(&format!("{SHORT} --policies kv --compare smg/random")));
    assert_eq!(code, Some(0), "{errors}");
    assert_contains!(errors, "cairn/kv found 1", "run 2 of 2, smg/random");

    let saved = &documents(&fleet.file("prediction.json"))[0];
    assert!(items(&saved["routers"]).all(|router| router["measured"].is_null()));
    let (own, rival) = (&report["routers"][0], &report["routers"][1]);
    assert_eq!(
        own["predicted"]["requests"],
        saved["routers"][0]["predicted"]["requests"]
    );
    assert!(own["predicted"]["attainment"]["value"] == 1.0 && rival["predicted"].is_null());
    assert!(
        rival["lead_of_first"]["value"] == 0.0 && rival["version"] == "smg 9.9",
        "{rival}"
    );

    let runs = ["run-1-cairn-kv.jsonl", "run-2-smg.jsonl"].map(|name| documents(&fleet.file(name)));
    let lengths = |run: &[Value]| Vec::from_iter(run.iter().map(|request| request["prompt_tokens"].clone()));
    assert_eq!(lengths(&runs[0]), lengths(&runs[1]));
    for (run, router) in runs.iter().zip([own, rival]) {
        assert!(
            run.len() == 24 && run.iter().all(|request| request["met_slos"] == true),
            "{run:?}"
        );
        let counted = run.iter().filter(|request| request["warmup"] == false).count();
        assert!(counted < 24 && router["measured"]["requests"] == counted, "{router}");
        // The blocks of the first run would give the second more hits than the load has in it.
        let sum = |name: &str| run.iter().map(|request| request[name].as_f64().unwrap()).sum::<f64>();
        let hit = sum("cached_tokens") / sum("prompt_tokens");
        assert!(hit > 0.0 && hit < report["conditions"]["oracle_hit"].as_f64().unwrap() + 0.01);
    }
    let page = std::fs::read_to_string(fleet.file("proof.html")).unwrap();
    assert_contains!(page, "cairn/kv and smg/random don't differ clearly", "<polyline");
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn rival_that_misses_cached_prompts_ends_the_proof() {
    let fleet = Fleet::start("");
    let (code, _, errors) = end(fleet.prove(&format!("{SHORT} --policies random --compare smg/kv_aware")));
    assert!(code == Some(1) && !fleet.file("").exists(), "{errors}");
    assert_contains!(errors, "found only 6 of 12 repeated prompts", "--enable-scale-out");
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn other_client_ends_the_proof_and_its_run_does_not_count() {
    let fleet = Fleet::start("");
    let process = fleet.prove("--duration 10m --rate 2 --step-tokens 8192 --policies random");
    fleet.wait_for_run_after("prediction.json");
    for seed in 0..4 {
        let body = json!({"model": "cairn-demo", "prompt": tokens(seed, 4_000), "max_tokens": 1});
        assert_eq!(post(&format!("{}/v1/completions", fleet.engines[1].1), &body).0, 200);
    }

    let (code, report, errors) = end(process);
    assert_eq!(code, Some(1), "{errors}");
    assert_contains!(errors, "other clients use the engines");
    assert!(report["routers"][0]["measured"].is_null() && report["routers"][0]["predicted"].is_object());
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn interrupted_proof_keeps_its_runs_and_requests() {
    let fleet = Fleet::start("");
    let process = fleet.prove("--duration 4s --rate 6 --step-tokens 8192 --policies random --runs 3");
    fleet.wait_for_run_after("run-1-cairn-random.jsonl");
    signal(process.id().into(), Signal::TERM);

    let (code, report, errors) = end(process);
    assert_eq!(code, Some(1), "{errors}");
    let saved = &documents(&fleet.file("report.json"))[0];
    assert!(report["routers"][0]["measured"]["runs"] == 1 && saved["routers"][0]["measured"]["runs"] == 1);
    assert_contains!(saved["doubts"].to_string(), "incomplete", "interrupted");
    assert!(documents(&fleet.file("run-2-cairn-random.jsonl")).len() > 3);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn unfit_engines_and_time_limits_are_named_before_a_run() {
    for (config, options, remedy) in [
        (
            "[responses]\nprompt_tokens_details = false",
            SHORT,
            "--enable-prompt-tokens-details",
        ),
        ("ranks = 2", SHORT, "an engine of its own"),
        ("", "--time-limit 150s", "--time-limit is too short for 2 runs"),
    ] {
        let fleet = Fleet::start(config);
        let (code, _, errors) = end(fleet.prove(options));
        assert!(code == Some(1) && errors.contains(remedy), "{config}: {errors}");
    }
}

#[test]
fn proof_rejects_what_it_cannot_do() {
    let used = tempfile::tempdir().unwrap();
    std::fs::write(used.path().join("prediction.json"), "{}").unwrap();
    // No case gets as far as the engine.
    let start = "bench live --engine http://127.0.0.1:0 --slo-ttft 1s";
    for (options, expected) in [
        ("--slo-tpot 1s", "needs one load"),
        ("--load synthetic:unique", "needs both SLOs"),
        (
            "--load synthetic:unique --slo-tpot 1s --compare dynamo",
            "aren't set up for --engine",
        ),
        ("--load synthetic:unique --slo-tpot 1s", "isn't empty"),
        ("--engines 2", "cannot be used with"),
        ("--rate 0", "requests per second"),
    ] {
        let line = format!("{start} {options} --output");
        assert_contains!(run_error(&words(&line, &[used.path().to_str().unwrap()])), expected);
    }
    let error = run_error(&words("bench live --trace synthetic:unique --rate 2", &[]));
    assert_contains!(error, "add --engine URL");
}
