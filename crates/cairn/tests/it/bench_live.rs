//! `cairn bench live` on a small trace.

use std::fmt::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::support::{CAIRN, run_error, run_json};

const REQUESTS: u64 = 40;
const SESSIONS: u64 = 4;

/// Four sessions of ten turns. Each prompt extends the one before it by 512 tokens; sessions share no prefix. All prompts are
/// longer than the prefix that the policy `prefix` compares.
fn trace() -> String {
    let mut text = String::new();
    for number in 0..REQUESTS {
        let (session, turn) = (number % SESSIONS, number / SESSIONS + 2);
        let ids: Vec<u64> = (0..turn).map(|at| session * 1_000 + at).collect();
        let (at, length) = (number * 1_000, turn * 512);
        writeln!(
            text,
            "{{\"timestamp\":{at},\"input_length\":{length},\"output_length\":4,\"hash_ids\":{ids:?}}}"
        )
        .unwrap();
    }
    text
}

#[test]
fn live_hit_rate_matches_the_replay() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("trace.jsonl");
    std::fs::write(&file, trace()).unwrap();
    let report = run_json(&[
        "bench",
        "live",
        "--trace",
        file.to_str().unwrap(),
        "--engines",
        "2",
        "--capacity-tokens",
        "100000",
        "--policies",
        "prefix,random",
        "--json",
    ]);
    assert_eq!(report["requests"], REQUESTS);
    let oracle = report["oracle_hit"].as_f64().unwrap();
    let policies = report["policies"].as_array().unwrap();
    assert_eq!(policies.len(), 2);
    for row in policies {
        assert_eq!(row["failed"], 0, "{row}");
        let live = row["live_hit"].as_f64().unwrap();
        assert!(live > 0.0 && live <= oracle + 1e-9, "{row}");
    }
    // `prefix` sends each session to one engine, so both hit rates must be the same. `random` is only checked for bounds above.
    let prefix = &policies[0];
    assert!(prefix["difference_points"].as_f64().unwrap().abs() < 2.0, "{prefix}");
    assert!((prefix["live_hit"].as_f64().unwrap() - oracle).abs() < 0.02, "{prefix}");
    assert_eq!(prefix["live_hits"].as_array().unwrap().len(), 1);
}

/// Installs a program with the options of `smg` that relays everything to the first engine. It reports `version`, and notes its
/// options in the file `started`.
fn install_relay(venv: &Path, version: &str) {
    let program = venv.join("bin/smg");
    std::fs::create_dir_all(venv.join("bin")).unwrap();
    let script = format!(
        r#"#!/bin/sh
echo "$*" >> "$(dirname "$0")/started"
while [ $# -gt 0 ]; do
  case $1 in
    --version) exec echo {version} ;;
    --port) port=$2 ;;
    --worker-urls) to=${{2#http://}} ;;
  esac
  shift
done
exec {CAIRN} bench tcp-relay --port "$port" --to "$to"
"#
    );
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn comparison_sends_the_same_load_through_every_router() {
    let venv = tempfile::tempdir().unwrap();
    install_relay(venv.path(), "sgl-model-gateway 0.3.2");
    install_relay(&venv.path().join("smg"), "smg 9.9");
    let report = run_json(&[
        "bench",
        "live",
        "--compare",
        "smg/cache_aware,smg/random:seed=1",
        "--compare-venv",
        venv.path().to_str().unwrap(),
        "--load",
        "synthetic:system-prompts",
        "--engines",
        "2",
        "--requests",
        "60",
        "--utilization",
        "0.1",
        "--json",
    ]);
    let load = &report["loads"][0];
    assert_eq!(load["requests"], 60);
    let repeated = load["repeated"].as_f64().unwrap();
    let routers = load["routers"].as_array().unwrap();
    let names: Vec<&str> = routers.iter().map(|r| r["router"].as_str().unwrap()).collect();
    assert_eq!(
        names,
        ["cairn/kv", "cairn/round-robin", "smg/cache_aware", "smg/random:seed=1"]
    );
    let started = std::fs::read_to_string(venv.path().join("smg/bin/started")).unwrap();
    let last = started.lines().last().unwrap();
    assert!(last.contains("--policy random") && last.contains("--seed=1"), "{last}");
    assert_eq!(routers[2]["version"], "smg 9.9");
    assert_ne!(routers[2]["best"], routers[3]["best"]);
    let version = std::process::Command::new(CAIRN).arg("--version").output().unwrap();
    assert_eq!(report["version"], String::from_utf8_lossy(&version.stdout).trim());
    for router in routers {
        assert_eq!(router["errors"], 0, "{router}");
        assert!(router["ttft_ms"]["p50"]["median"].as_f64().unwrap() > 1.0, "{router}");
        assert!(router["hit"]["median"].as_f64().unwrap() < repeated + 0.02, "{router}");
    }
    // One engine gets all requests, so it can cache whatever the trace repeats, except what is in progress.
    let relayed = routers[2]["hit"]["median"].as_f64().unwrap();
    assert!(relayed > repeated - 0.15, "{relayed} of {repeated}");
}

#[test]
fn script_of_another_package_is_not_measured_as_smg() {
    let venv = tempfile::tempdir().unwrap();
    install_relay(venv.path(), "sgl-model-gateway 0.3.2");
    let dir = venv.path().to_str().unwrap();
    let error = run_error(&["bench", "live", "--compare", "smg", "--compare-venv", dir]);
    assert!(error.contains("another program, sgl-model-gateway 0.3.2"), "{error}");
    assert!(error.contains("smg/bin/pip install smg=="), "{error}");
}

#[test]
fn unknown_router_is_named() {
    let error = run_error(&["bench", "live", "--compare", "nginx"]);
    assert!(
        error.contains("nginx") && error.contains("sglang-router, smg, vllm-router"),
        "{error}"
    );
}
