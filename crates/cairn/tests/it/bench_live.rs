//! `cairn bench live` on a small trace.

use std::fmt::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use crate::support::{CAIRN, run_error, run_json};

const REQUESTS: u64 = 40;
const SESSIONS: u64 = 4;

/// Four sessions of ten turns. Each prompt extends the previous prompt by 512 tokens; sessions share no prefix. All
/// prompts are longer than the prefix that the policy `prefix` compares.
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
#[ignore = "slow; `cargo xtask verify` runs it"]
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
        for kind in ["live", "replayed"] {
            let mean = |time: &str| row[format!("{kind}_{time}_ms")]["mean"].as_f64().unwrap();
            // Each response has three tokens after the first.
            assert!(mean("tpot") > 0.0, "{row}");
            assert!((mean("ttft") + 3.0 * mean("tpot") - mean("e2e")).abs() < 1e-3, "{row}");
        }
    }
    // `prefix` sends each session to one engine, so both hit rates must be the same. `random` is only checked for bounds above.
    let prefix = &policies[0];
    assert!(prefix["difference_points"].as_f64().unwrap().abs() < 2.0, "{prefix}");
    assert!((prefix["live_hit"].as_f64().unwrap() - oracle).abs() < 0.02, "{prefix}");
    assert_eq!(prefix["live_hits"].as_array().unwrap().len(), 1);
}

/// Installs a program with the options of `smg` that relays everything to the first engine. The program reports
/// `version`, and notes the options in the file `started`.
pub fn install_relay(venv: &Path, version: &str) {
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
#[ignore = "slow; `cargo xtask verify` runs it"]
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
        let median = |time: &str| router[time]["p50"]["median"].as_f64().unwrap();
        assert!(
            median("tpot_ms") > 0.0 && median("e2e_ms") > median("ttft_ms"),
            "{router}"
        );
        assert!(router["hit"]["median"].as_f64().unwrap() < repeated + 0.02, "{router}");
    }
    // One engine gets all requests, and so can cache whatever the trace repeats, except what is in progress.
    let relayed = routers[2]["hit"]["median"].as_f64().unwrap();
    assert!(relayed > repeated - 0.15, "{relayed} of {repeated}");
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn capacity_is_measured_once_and_drawn() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name).to_str().unwrap().to_owned();
    let (load, results, chart, venv) = (path("trace.jsonl"), path("results"), path("chart.svg"), path(""));
    std::fs::write(&load, trace()).unwrap();
    install_relay(&folder.path().join("smg"), "smg 9.9");
    let command = |users: &str| {
        let mut args = vec![
            "bench",
            "live",
            "--compare",
            "smg/random",
            "--compare-venv",
            &venv,
            "--load",
            &load,
        ];
        args.extend([
            "--policies",
            "kv:routers=2",
            "--engines",
            "2",
            "--prompt-tokens",
            "300",
            "--speed",
            "200",
        ]);
        args.extend(["--users", users, "--slo-ttft", "60s", "--duration", "60s"]);
        args.extend(["--results", &results, "--chart", &chart, "--json"]);
        run_json(&args)["measurements"].as_array().unwrap().clone()
    };
    let first = command("1");
    let both = command("2,1");
    assert_eq!(std::fs::read_to_string(&results).unwrap().lines().count(), 4);
    for (one, (router, users)) in
        both.iter()
            .zip([("cairn/kv:routers=2", 1), ("smg/random", 1), ("cairn/kv:routers=2", 2)])
    {
        assert!(one["router"] == router && one["users"] == users, "{one}");
        assert!(
            one["served"] == REQUESTS && one["errors"] == 0 && one["ran_out"] == true,
            "{one}"
        );
        assert_eq!(one["goodput"]["request_share"], 1.0, "{one}");
    }
    assert_eq!(
        first[1]["hit"].as_f64().map(|hit| hit > 0.5),
        Some(true),
        "{}",
        first[1]
    );
    let chart = std::fs::read_to_string(&chart).unwrap();
    assert!(chart.contains("within 60 s") && chart.contains(">smg<"), "{chart}");
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn tenants_are_served_and_reported_apart() {
    let mut args = vec![
        "bench",
        "live",
        "--trace",
        "synthetic:flood",
        "--requests",
        "30",
        "--tenants",
        "--json",
    ];
    args.extend([
        "--policies",
        "kv,kv:no-queue",
        "--engines",
        "1",
        "--prompt-tokens",
        "200",
        "--slo-ttft",
        "1ms",
    ]);
    let report = run_json(&args);
    let measurements = report["measurements"].as_array().unwrap();
    assert_eq!(measurements.len(), 2);
    for one in measurements {
        assert!(one["served"] == 30 && one["errors"] == 0, "{one}");
        // No step of an engine is as short as the target.
        assert_eq!(one["goodput"]["rps"], 0.0, "{one}");
        let groups: Vec<&String> = one["ttft_ms"].as_object().unwrap().keys().collect();
        assert_eq!(groups, ["batch", "chat"]);
        let longest = |times: &serde_json::Value| times["max"].as_f64().unwrap();
        assert!(
            longest(&one["tpot_ms"]) > 0.0 && longest(&one["e2e_ms"]) > longest(&one["ttft_ms"]["chat"]),
            "{one}"
        );
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn engines_are_searched_for_both_targets() {
    let command =
        "bench live --trace synthetic:unique --requests 4 --speed 100 --prompt-tokens 100 --slo-ttft 60s --json";
    let run = |options: &str| run_json(&command.split(' ').chain(options.split(' ')).collect::<Vec<_>>());
    let report = run("--slo-tpot 10s --engines 2 --no-stream");
    let need = &report["engines_needed"][0];
    assert!(
        need["router"] == "cairn/kv:target=60000:tpot=10000" && need["engines"] == 1.0,
        "{report}"
    );
    assert_eq!(need["shares"], serde_json::json!({"1": 1.0, "2": 1.0}));
    let report = run("--slo-tpot 10s --engines 2 --no-sizing");
    assert!(
        report["engines_needed"].is_null() && report["measurements"][0]["served"] == 4,
        "{report}"
    );
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn disaggregated_fleet_is_measured() {
    let command = "bench live --trace synthetic:unique --requests 4 --speed 100 --prompt-tokens 100 --slo-ttft 60s \
                   --slo-tpot 10s --no-sizing --json --engines 2 --prefill";
    let with = |prefill| command.split(' ').chain([prefill]).collect::<Vec<_>>();
    let one = &run_json(&with("1"))["measurements"][0];
    assert!(one["served"] == 4 && one["errors"] == 0 && one["prefill"] == 1, "{one}");
    assert!(run_error(&with("2")).contains("no decode engine"));
}

#[test]
fn capacity_rejects_what_it_cannot_measure() {
    let other = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(other.path(), trace()).unwrap();
    for (options, expected) in [
        (&["--users", "2", "--tenants"][..], "at most 16 sessions"),
        (&["--users", "2", "--capacity-tokens", "5000"], "lower --prompt-tokens"),
        (&["--users", "2", "--policies", "kv:fast"], "use no-queue"),
        (
            &["--users", "2", "--results", other.path().to_str().unwrap()],
            "name another file",
        ),
        (&["--users", "0"], "--users"),
        (&["--duration", "5s"], "--users"),
    ] {
        let error = run_error(&[&["bench", "live", "--trace", "synthetic:overload"], options].concat());
        assert!(error.contains(expected), "{options:?}: {error}");
    }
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
