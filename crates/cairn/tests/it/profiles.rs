//! Profiles of models on GPUs, in `cairn replay` and `cairn engine`.

use cairn_testkit::{assert_contains, eventually_blocking, write_file};
use serde_json::json;

use crate::support::{Cluster, cairn, get, items, roles, run, run_error, run_json, words};

const PROFILE: &str = "qwen3-32b-bf16-2xh100";

#[test]
fn profile_gives_a_replay_its_costs_and_cache_size() {
    let listed = run_json(&words("replay --list-profiles --json", &[]));
    let profile = items(&listed["profiles"]).find(|one| one["name"] == PROFILE).unwrap();
    assert_eq!(profile["capacity_tokens"], 301_810);
    let folder = tempfile::tempdir().unwrap();
    let file = write_file(&folder, "costs.json", profile["timing"].to_string());
    let replay = "replay --trace synthetic:sagemaker-8k --requests 400 --engines 1 --speed 0.1 --policies random --seeds 1 --json";
    let with = |more: &[&str]| run_json(&words(replay, more))["runs"].take();
    let named = with(&["--timing", PROFILE]);
    assert_eq!(named, with(&["--timing", &file, "--capacity-tokens", "301810"]));
    let smaller = with(&["--timing", PROFILE, "--capacity-tokens", "20000"]);
    assert_eq!(smaller, with(&["--timing", &file, "--capacity-tokens", "20000"]));
    assert_ne!(named, smaller);
    assert_ne!(named, with(&["--timing", &file]));
    let chats = "replay --trace synthetic:chat --requests 100 --policies kv --seeds 1 --json";
    assert_eq!(
        run_json(&words(chats, &["--timing", "llama-70b-bf16-8xh100"]))["runs"],
        run_json(&words(chats, &[]))["runs"]
    );
    assert_eq!(run_json(&words(chats, &[]))["fleet"]["capacity_tokens"], 1_338_649);
    let shown = run_json(&words("replay --show-model --json --timing", &[PROFILE]));
    assert_eq!(shown["default"], profile["timing"]);
}

#[test]
fn profile_gives_an_engine_its_cache_size() {
    let folder = tempfile::tempdir().unwrap();
    let (_engine, url) = roles::engine(folder.path(), "engine", &format!("[timing]\nprofile = \"{PROFILE}\"\n"));
    let blocks = format!("num_gpu_blocks=\"{}\"", 301_810 / 16 + 1);
    assert_contains!(get(&format!("{url}/metrics")).1, &blocks);
}

#[test]
fn list_and_errors_name_the_profiles() {
    let listed = run(&["replay", "--list-profiles"]);
    assert_contains!(listed, PROFILE, "301810", "-10 %", "aiconfigurator");
    let error = run_error(&words("replay --trace synthetic:rag --timing qwen3", &[]));
    assert_contains!(
        error,
        "--timing qwen3",
        PROFILE,
        "deepseek-r1-16xh200",
        "glm-5.2-8xb200"
    );
}

#[test]
fn file_with_the_name_of_a_profile_is_read() {
    let folder = tempfile::tempdir().unwrap();
    write_file(&folder, PROFILE, "no costs");
    let mut command = cairn(&["replay", "--show-model", "--timing", PROFILE]);
    let output = command.current_dir(&folder).output().unwrap();
    assert_contains!(String::from_utf8_lossy(&output.stderr), "is invalid");
}

#[test]
fn group_is_an_estimate_and_a_file_can_describe_it() {
    let replay =
        "replay --trace synthetic:chat --requests 200 --engines 2 --policies lmetric --seeds 1 --json --timing";
    let named = run_json(&words(replay, &["glm-5.2-8xb200"]));
    assert_contains!(
        named["fleet"]["hardware"].to_string(),
        "estimated",
        "not confirmed on GPUs"
    );
    assert!(named["is_example"] == true && named["fleet"]["ranks"] == 8);
    let costs = r#"{"step_base_s": 0.021, "prefill_token_s": 7.625e-5, "prefill_pair_s": 2.375e-10, "decode_sequence_s": 7e-5,
        "request_base_s": 0.015, "request_token_s": 2e-6, "steps_ahead": 1,
        "decode_context_s": 8.06e-9, "expert_token_s": 3.8e-6, "ranks": 8, "tokens": 1200000, "drafts": 3, "accepted": 2.99}"#;
    let folder = tempfile::tempdir().unwrap();
    let read = run_json(&words(replay, &[&write_file(&folder, "costs.json", costs)]));
    assert_eq!(read["runs"], named["runs"]);
    assert_eq!(read["fleet"]["capacity_tokens"], 1_200_000);
    let error = run_error(&words(replay, &[PROFILE, "--prefill-hold"]));
    assert_contains!(error, "--prefill-hold needs a DP group");
}

#[test]
fn recorded_ranks_become_the_groups_of_a_profile() {
    let folder = tempfile::tempdir().unwrap();
    let trace = write_file(
        &folder,
        "t.csv",
        "time_ms,prompt_tokens,completion_tokens\n0,600,2\n900,600,2\n",
    );
    let (ranks, few) = (
        "Each data-parallel rank counts as one engine.",
        "The timings were learned from few responses.",
    );
    let record = |workers: u32| {
        let fleet = json!({"version": 1, "model": "m", "policy": {"name": "kv"}, "engines": workers, "routers": 1,
            "dropped": 0, "doubts": [ranks, few, "One router was cut off."]});
        write_file(&folder, "t.csv.fleet.json", fleet.to_string());
    };
    let line = words("replay --policies kv --seeds 1 --json --trace", &[&trace]);
    let replay = |more: &'static str| [line.clone(), more.split_whitespace().collect()].concat();
    record(16);
    for (options, engines, doubts) in [
        ("", 16, [true, true, true]),
        ("--timing llama-8b-h100", 16, [true, false, true]),
        ("--timing glm-5.2-8xb200", 2, [false, false, true]),
        ("--timing glm-5.2-8xb200 --engines 3", 3, [false, false, true]),
    ] {
        let report = run_json(&replay(options));
        let shown = [ranks, few, "cut off"].map(|doubt| report["doubts"].to_string().contains(doubt));
        assert_eq!(
            (&report["fleet"]["engines"], shown),
            (&json!(engines), doubts),
            "{options}"
        );
    }
    record(4);
    assert_contains!(
        run_error(&replay("--timing glm-5.2-8xb200")),
        "4 workers",
        "8 ranks",
        "--engines"
    );
    assert_eq!(
        run_json(&replay("--timing glm-5.2-8xb200 --prefill 1 --decode 1"))["fleet"]["engines"],
        2
    );
}

#[test]
fn implausible_costs_are_a_warning_unless_the_replay_would_never_end() {
    let folder = tempfile::tempdir().unwrap();
    for (field, cost, runs) in [
        ("step_base_s", -1.0, true),
        ("prefill_token_s", -1e-3, true),
        ("host_load_base_s", 1e300, true),
        ("step_base_s", 1e300, false),
        ("prefill_token_s", 4e9, false),
    ] {
        let mut costs = json!({"step_base_s": 0.01, "prefill_token_s": 1e-5, "prefill_pair_s": 0, "decode_sequence_s": 0,
            "decode_context_s": 0});
        costs[field] = json!(cost);
        let file = write_file(&folder, "costs.json", costs.to_string());
        let line = "replay --trace synthetic:chat --requests 5 --policies kv --seeds 1 --timing";
        let output = cairn(&words(line, &[&file])).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert_eq!(
            (output.status.success(), said.contains("warning: ")),
            (runs, runs),
            "{said}"
        );
        assert_contains!(said, &format!("{field} is "), "give 0 to");
        let config = write_file(&folder, "engine.toml", format!("timing.file = {file:?}"));
        let said = run_error(&["engine", "--check-config", &config]);
        assert_contains!(said, &format!("warning: timing.file.{field}: "));
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn up_marks_the_ranks_of_running_engines() {
    let folder = tempfile::tempdir().unwrap();
    let config = "ranks = 2\n[timing]\nprofile = \"glm-5.2-8xb200\"\n[cache]\ngpu_blocks = 4096";
    let engines = ["a", "b"].map(|name| roles::engine(folder.path(), name, config));
    let both = ["--engine", &engines[0].1, "--engine", &engines[1].1];
    for (options, expected) in [
        ("--lockstep true", [&*engines[0].1, &engines[1].1].to_vec()),
        ("--lockstep false --lockstep wide", vec!["wide"]),
    ] {
        let cluster = Cluster::small(&words(options, &both));
        eventually_blocking("the status has the groups", || {
            let status = cluster.status();
            let names: Vec<_> = items(&status["groups"])
                .filter_map(|group| group["group"].as_str())
                .collect();
            (names.len() == expected.len() && expected.iter().all(|name| names.contains(name))).then_some(())
        });
        cluster.stop();
    }
    let error = run_error(&words("up --port 0 --lockstep a --lockstep b --lockstep c", &both));
    assert_contains!(error, "once for each --engine");
}
