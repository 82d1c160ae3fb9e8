//! The index is saved from a running cluster and restored into a new cluster.

use std::path::Path;
use std::process::Output;

use crate::support::{Cluster, RoleProcess, cairn, chat, post, prose, run_error, run_json, with_input};
use cairn_testkit::{assert_contains, eventually_blocking, free_port};
use serde_json::{Value, json};

fn config(folder: &Path, cluster: &str, port: u16) -> String {
    let data = folder.join("restored");
    format!("cluster = \"{cluster}\"\nlisten = \"127.0.0.1:{port}\"\ndata_dir = {data:?}\nmin_free_disk_mib = 0\n")
}

/// Runs `cairn index snapshot ARGS --json` without a temporary directory, as in the chart's Pods.
fn snapshot(args: &[&str], input: &[u8]) -> Output {
    let mut command = cairn(&["index", "snapshot"]);
    command.args(args).arg("--json");
    with_input(command.env("TMPDIR", "/nonexistent").current_dir("/proc"), input)
}

fn parse(output: &[u8]) -> Value {
    serde_json::from_slice(output).unwrap()
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn saved_index_is_restored_with_its_blocks_and_key_seed() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name).display().to_string();
    let cluster = Cluster::up(&["--index-nodes", "1"]);
    let prompt = chat(&prose(1, 300), "What is a cairn?", false);
    assert_eq!(
        post(&format!("{}/v1/chat/completions", cluster.router(0)), &prompt).0,
        200
    );
    let blocks = |status: &serde_json::Value| -> u64 {
        let workers = status["workers"].as_array().unwrap();
        workers
            .iter()
            .map(|worker| worker["blocks"]["gpu"].as_u64().unwrap())
            .sum()
    };
    eventually_blocking("the index knows the blocks", || {
        (blocks(&cluster.status()) > 10).then_some(())
    });
    let saved = parse(&snapshot(&["save", &at("saved"), "--index", &cluster.index()], &[]).stdout);
    let Output {
        stdout: streamed,
        stderr: summary,
        ..
    } = snapshot(&["save", "-", "--index", &cluster.index()], &[]);
    let summary = parse(&summary);
    assert_eq!(summary["bytes"], streamed.len());
    assert_eq!(parse(&snapshot(&["status", "-"], &streamed).stdout), summary);
    let held = saved["blocks"].as_u64().unwrap();
    assert!(held > 10, "{saved}");
    let exists = run_error(&["index", "snapshot", "save", &at("saved"), "--index", &cluster.index()]);
    assert!(exists.contains("exists"), "{exists}");
    let name = saved["cluster"].as_str().unwrap().to_owned();
    cluster.stop();

    let status = run_json(&["index", "snapshot", "status", &at("saved"), "--json"]);
    assert_eq!(
        (&status["digest"], &status["key_seed"]),
        (&saved["digest"], &saved["key_seed"])
    );
    let damaged = std::fs::read(at("saved")).unwrap();
    std::fs::write(at("damaged"), &damaged[..damaged.len() / 2]).unwrap();
    assert!(run_error(&["index", "snapshot", "status", &at("damaged")]).contains("not a complete saved index"));

    let port = free_port();
    std::fs::write(at("other.toml"), config(folder.path(), "other", port)).unwrap();
    let rejected = |config: &str| run_error(&["index", "snapshot", "restore", &at("saved"), "--config", &at(config)]);
    assert_contains!(rejected("other.toml"), name);
    std::fs::write(at("index.toml"), config(folder.path(), &name, port)).unwrap();
    let restore = |input| snapshot(&["restore", "-", "--config", &at("index.toml")], input);
    for length in [0, streamed.len() - 1] {
        let error = String::from_utf8(restore(&streamed[..length]).stderr).unwrap();
        assert_contains!(error, "standard input is not a complete saved index");
    }
    assert_eq!(parse(&restore(&streamed).stdout), json!({"restored": true, "node": 1}));
    // Data is never overwritten.
    assert_contains!(rejected("index.toml"), "empty directory");

    let _node = RoleProcess::start(folder.path(), "index", "index", &config(folder.path(), &name, port));
    let address = format!("127.0.0.1:{port}");
    let restored = eventually_blocking("the node has the blocks", || {
        let status = run_json(&["status", "--json", "--index", &address]);
        (status["leader"] == 1).then(|| blocks(&status))
    });
    assert_eq!(summary["blocks"], restored);
}

#[test]
fn data_after_a_saved_index_gets_a_warning() {
    let saved = include_bytes!("../../../index/tests/golden/snapshot_v1.bin");
    for copies in [1, 2] {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, saved.repeat(copies)).unwrap();
        let mut status = std::process::Command::new(env!("CARGO_BIN_EXE_cairn"));
        status.args(["index", "snapshot", "status"]).arg(file.path());
        let output = status.output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let warns = String::from_utf8_lossy(&output.stderr).contains("has more data");
        assert_eq!(warns, copies == 2, "{output:?}");
    }
}
