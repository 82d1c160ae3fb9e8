//! The index is saved from a running cluster and restored into a new one.

use std::path::Path;

use crate::support::{Cluster, RoleProcess, chat, post, prose, run_error, run_json};
use cairn_testkit::{eventually_blocking, free_port};
use serde_json::json;

fn config(folder: &Path, cluster: &str, port: u16) -> String {
    let data = folder.join("restored");
    format!("cluster = \"{cluster}\"\nlisten = \"127.0.0.1:{port}\"\ndata_dir = {data:?}\nmin_free_disk_mib = 0\n")
}

#[test]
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
    let saved = run_json(&[
        "index",
        "snapshot",
        "save",
        &at("saved"),
        "--json",
        "--index",
        &cluster.index(),
    ]);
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
    let restore =
        |config: &str| ["index", "snapshot", "restore", &at("saved"), "--config", &at(config)].map(str::to_owned);
    let run = |args: [String; 6]| args.to_vec();
    let wrong = run(restore("other.toml"));
    assert!(run_error(&wrong.iter().map(String::as_str).collect::<Vec<_>>()).contains(&name));
    std::fs::write(at("index.toml"), config(folder.path(), &name, port)).unwrap();
    let mut right = run(restore("index.toml"));
    right.push("--json".to_owned());
    let right: Vec<&str> = right.iter().map(String::as_str).collect();
    assert_eq!(run_json(&right), json!({"restored": true, "node": 1}));
    assert!(
        run_error(&right).contains("empty directory"),
        "data is never overwritten"
    );

    let _node = RoleProcess::start(folder.path(), "index", "index", &config(folder.path(), &name, port));
    let address = format!("127.0.0.1:{port}");
    let restored = eventually_blocking("the node has the blocks", || {
        let status = run_json(&["status", "--json", "--index", &address]);
        (status["leader"] == 1).then(|| blocks(&status))
    });
    assert_eq!(restored, held);
}
