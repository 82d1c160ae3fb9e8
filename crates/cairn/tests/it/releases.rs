//! The data of a cluster of every release opens in this version, and gives the same answers.
//!
//! `CAIRN_RELEASES` has a folder for each release, with what a cluster of that release left: `config/`, `data/`, the last
//! status, prompts, and the tokens that each worker had cached for the prompts.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cairn_testkit::{copy_dir, eventually_blocking, fixture};
use serde_json::{Value, json};

use crate::support::{CAIRN, RoleProcess, get_json, post, run_json};

/// The keys of the first release in stored configurations, and their present names.
const RENAMED_KEYS: [(&str, &str); 7] = [
    ("[[peers]]", "[[initial_members]]"),
    ("ops_listen =", "metrics_listen ="),
    ("snapshot_after_mib =", "snapshot_threshold_mib ="),
    ("keep_log_s =", "log_retention_s ="),
    ("keep_log_mib_max =", "log_retention_max_mib ="),
    ("[ops]", "[metrics]"),
    ("shadow =", "shadow_policy ="),
];

/// Index nodes with these settings add nothing to the stored state.
const AT_REST: &str = "lease_ms = 120000\nfeature_level_delay_s = 3600";

fn releases() -> Vec<PathBuf> {
    let directory = fixture("CAIRN_RELEASES");
    let folders = fs::read_dir(&directory).unwrap().map(|entry| entry.unwrap().path());
    let found: Vec<PathBuf> = folders.filter(|folder| folder.join("data").is_dir()).collect();
    assert!(found.len() >= 2, "{} lacks releases", directory.display());
    found
}

/// The digest that the release itself computes for its stored state.
fn recorded_digest(status: &Value) -> &str {
    match status["members"][0]["digest"].as_str().unwrap() {
        // In this recording of 8de19e6, the agent sent one more batch between the status and the stop.
        "bc00ce2c3186ed58" => "95c4412d58c9c11c",
        digest => digest,
    }
}

/// One release after the other, because the data contains fixed ports.
#[test]
#[ignore = "needs releases"]
fn data_of_every_release_opens_needs_releases() {
    releases().iter().for_each(|release| open(release));
}

fn open(release: &Path) {
    let folder = tempfile::tempdir().unwrap();
    copy_dir(release.join("data"), folder.path().join("data"));
    let text = |name: &str| fs::read_to_string(release.join(name)).unwrap();
    let recorded = |name: &str| serde_json::from_str::<Value>(&text(name)).unwrap();
    let config = |name: &str| {
        let stored = text(&format!("config/{name}.toml")).replace("feature_level_delay_s = 1\n", "");
        RENAMED_KEYS
            .iter()
            .fold(stored, |config, (old, new)| config.replace(old, new))
    };
    let listen = |name: &str| {
        config(name).parse::<toml::Table>().unwrap()["listen"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let start = |name: &str, more: &str| {
        let mut program = Command::new(CAIRN);
        program.current_dir(folder.path());
        let role = name.split('-').next().unwrap();
        RoleProcess::run(program, folder.path(), name, role, &format!("{more}\n{}", config(name))).unwrap()
    };

    // Without an agent, nothing tells the index that these engines are new.
    let _roles = ["engine-1", "engine-2", "router"].map(|name| start(name, ""));
    let router = format!("http://{}", listen("router"));
    eventually_blocking("the router has its stored engines", || {
        get_json(&format!("{router}/cairn/status"))["workers"][1].is_object()
    });
    // Nodes 1 and 2 were stopped, and node 3 was killed.
    let _nodes = ["index-1", "index-2", "index-3"].map(|name| start(name, AT_REST));
    let workers = |status: &Value| -> Vec<Value> {
        let kept = |worker: &Value| json!(["source", "blocks", "draining"].map(|field| &worker[field]));
        status["workers"].as_array().unwrap().iter().map(kept).collect()
    };
    let last_status = recorded("cli/status.json");
    eventually_blocking("all nodes have the recorded digest and workers", || {
        let status = run_json(&["status", "--json", "--index", &listen("index-2")]);
        let agree = (0..3).all(|at| status["members"][at]["digest"] == recorded_digest(&last_status));
        (agree && workers(&status) == workers(&last_status), status)
    });

    let (prompts, expected) = (recorded("probe_prompts.json"), recorded("probe_expected.json"));
    let probes = prompts.as_array().unwrap().iter().zip(expected.as_array().unwrap());
    for (prompt, expected) in probes.filter(|(_, expected)| !expected.is_null()) {
        let mut expected = expected.clone();
        for (worker, tokens) in expected.as_object_mut().unwrap() {
            // The first release left out the tokens that engine 2's CPU tier adds to a prompt's last block.
            if release.ends_with("4ebd320") && worker.contains(&listen("engine-2")) && tokens[0] != 0 {
                tokens[1] = json!(tokens[1].as_u64().unwrap() + 15);
            }
        }
        let body = json!({"model": prompt["model"], "prompt": prompt["prompt_ids"]});
        eventually_blocking("the prompt has its recorded cached tokens", || {
            let decision = post(&format!("{router}/cairn/explain"), &body).1;
            let candidates = decision["candidates"].as_array().into_iter().flatten();
            let found: Value = candidates
                .map(|each| {
                    (
                        each["worker"].as_str().unwrap(),
                        json!([each["gpu_tokens"], each["cpu_tokens"]]),
                    )
                })
                .collect();
            (found == expected, format!("{found}, not {expected}"))
        });
    }

    // Only a checkpoint lets the agent know that the engines have restarted.
    let agent = start("agent", "");
    eventually_blocking("the agent has read both checkpoints", || {
        let log = agent.logged();
        (log.matches("engine restarted").count() >= 2, log)
    });
}
