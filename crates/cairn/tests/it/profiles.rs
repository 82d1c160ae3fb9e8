//! Profiles of models on their GPUs, in `cairn replay` and `cairn engine`.

use cairn_testkit::{assert_contains, write_file};

use crate::support::{cairn, get, items, roles, run, run_error, run_json, words};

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
        run(&words(chats, &["--timing", "llama-70b-8gpu"])),
        run(&words(chats, &[]))
    );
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
    assert_contains!(error, "--timing qwen3", PROFILE);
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
    let costs = r#"{"step_base_s": 0.021, "prefill_token_s": 6.1e-5, "prefill_pair_s": 1.9e-10, "decode_sequence_s": 7e-5,
        "decode_context_s": 8.06e-9, "expert_token_s": 3.8e-6, "ranks": 8, "tokens": 1200000, "drafts": 3, "accepted": 2.99}"#;
    let folder = tempfile::tempdir().unwrap();
    let read = run_json(&words(replay, &[&write_file(&folder, "costs.json", costs)]));
    assert_eq!(read["runs"], named["runs"]);
    assert_eq!(read["fleet"]["capacity_tokens"], 1_200_000);
    let error = run_error(&words(replay, &[PROFILE, "--prefill-hold"]));
    assert_contains!(error, "--prefill-hold needs ranks in lockstep");
}
