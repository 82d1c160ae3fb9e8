//! The data of a cluster of every release opens in this version, and gives the same answers.
//!
//! `CAIRN_RELEASES` is a directory with the program `cairn-X` of each release, and a folder `X` with what a cluster of
//! that release left: `config/`, `data/`, the last status, prompts, and the tokens that each worker had cached for the
//! prompts. A release without a program has only its data opened.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use cairn_testkit::{copy_dir, eventually_blocking, fixture};
use serde_json::{Value, json};

use crate::support::{CAIRN, RoleProcess, get_json, post, run_json};

pub struct Release {
    pub program: Option<PathBuf>,
    pub data: PathBuf,
}

pub fn releases() -> Vec<Release> {
    let directory = fixture("CAIRN_RELEASES");
    let found = fs::read_dir(&directory).unwrap().filter_map(|entry| {
        let data = entry.unwrap().path();
        let program = directory.join(format!("cairn-{}", data.file_name()?.to_str()?));
        let program = program.exists().then_some(program);
        data.join("data").is_dir().then_some(Release { program, data })
    });
    let found: Vec<Release> = found.collect();
    assert!(found.len() >= 2, "{} lacks releases", directory.display());
    found
}

/// One release after the other, because the data contains fixed ports.
#[test]
#[ignore = "needs releases"]
fn data_of_every_release_opens_needs_releases() {
    releases().iter().for_each(open);
}

fn open(release: &Release) {
    let folder = tempfile::tempdir().unwrap();
    copy_dir(release.data.join("data"), folder.path().join("data"));
    let text = |name: &str| fs::read_to_string(release.data.join(name)).unwrap();
    let recorded = |name: &str| serde_json::from_str::<Value>(&text(name)).unwrap();
    let config = |name: &str| text(&format!("config/{name}.toml"));
    let listen = |name: &str| {
        config(name).parse::<toml::Table>().unwrap()["listen"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let start = |program: &Path, name: &str, more: &str| {
        let mut program = Command::new(program);
        program.current_dir(folder.path());
        let role = name.split('-').next().unwrap();
        RoleProcess::run(program, folder.path(), name, role, &format!("{more}\n{}", config(name))).unwrap()
    };
    let this = Path::new(CAIRN);

    // Without an agent, nothing tells the index that these engines are new.
    let _roles = ["engine-1", "engine-2", "router"].map(|name| start(this, name, ""));
    let router = format!("http://{}", listen("router"));
    eventually_blocking("the router has its stored engines", || {
        get_json(&format!("{router}/cairn/status"))["workers"][1].is_object()
    });
    // Node 2 was stopped and node 3 was killed. Node 1 runs the release, so the digests compare both versions.
    let released = release.program.as_deref().unwrap_or(this);
    let nodes = [(released, "index-1"), (this, "index-2"), (this, "index-3")];
    let _nodes = nodes.map(|(program, name)| start(program, name, "lease_ms = 120000"));
    let workers = |status: &Value| -> Vec<Value> {
        let kept = |worker: &Value| json!(["source", "blocks", "draining"].map(|field| &worker[field]));
        status["workers"].as_array().unwrap().iter().map(kept).collect()
    };
    let status = || run_json(&["status", "--json", "--index", &listen("index-2")]);
    eventually_blocking("all nodes have the recorded workers", || {
        let status = status();
        let agree = (1..3).all(|at| status["members"][at]["digest"] == status["members"][0]["digest"]);
        // An agent may have sent more between the recording and the stop.
        let (recorded, seq) = (recorded("cli/status.json"), |of: &Value, at: usize| {
            of["workers"][at]["seq"].as_u64()
        });
        let has_all = (0..2).all(|at| seq(&status, at) >= seq(&recorded, at));
        (agree && has_all && workers(&status) == workers(&recorded), status)
    });

    let (prompts, expected) = (recorded("probe_prompts.json"), recorded("probe_expected.json"));
    let probes = prompts.as_array().unwrap().iter().zip(expected.as_array().unwrap());
    for (prompt, expected) in probes.filter(|(_, expected)| !expected.is_null()) {
        let mut expected = expected.clone();
        for (worker, tokens) in expected.as_object_mut().unwrap() {
            // The first release left out the tokens that engine 2's CPU tier adds to a prompt's last block.
            if release.data.ends_with("4ebd320") && worker.contains(&listen("engine-2")) && tokens[0] != 0 {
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
    let agent = start(this, "agent", "");
    eventually_blocking("the agent has read both checkpoints", || {
        let log = agent.logged();
        (log.matches("engine restarted").count() >= 2, log)
    });
}
