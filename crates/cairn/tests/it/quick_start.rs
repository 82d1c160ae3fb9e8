//! `cairn up` as in the README: requests succeed, a shared prefix is routed to the worker that has it, and the operator commands
//! work.

use crate::support;

use crate::support::{Cluster, TIMEOUT, chat, eventually, get, post, prose, stream};
use serde_json::Value;

#[test]
fn quick_start_cluster_reuses_a_cached_prefix() {
    let cluster = Cluster::up(&[]);
    let chat_url = format!("{}/v1/chat/completions", cluster.router(0));
    let system = prose(1, 2_600);

    let (status, first) = post(&chat_url, &chat(&system, "one", false));
    assert_eq!(status, 200, "{first}");
    let tokens = first["usage"]["prompt_tokens"].as_u64().unwrap();
    assert!(tokens >= 4_000, "the prompt has only {tokens} tokens");

    // The blocks of the first request become known to the other router through the engine's events, the agent and the index.
    let body = chat(&system, "two", false);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), body.to_string()).unwrap();
    let explain = [
        "explain",
        "--router",
        &cluster.router(1),
        "--json",
        "--body",
        file.path().to_str().unwrap(),
    ];
    // They arrive in several batches.
    let (holder, explained) = eventually("the other router knows the blocks", || {
        let decision = support::run_json(&explain);
        let (holder, gpu_tokens) = best_gpu_match(&decision)?;
        (gpu_tokens >= 4_000 - 64).then_some((holder, decision))
    });
    assert_eq!(explained["chosen"], holder, "{explained}");
    assert!(!explained["reason"].as_str().unwrap().is_empty());
    for key in ["pool", "tokens", "policy"] {
        assert!(!explained[key].is_null(), "{key} is missing: {explained}");
    }
    for candidate in explained["candidates"].as_array().unwrap() {
        for key in [
            "worker",
            "eligible",
            "why_not",
            "gpu_tokens",
            "cpu_tokens",
            "shared_tokens",
            "queue_ms",
            "prefill_ms",
            "fetch_ms",
            "cost_ms",
        ] {
            assert!(candidate.get(key).is_some(), "{key} is missing: {candidate}");
        }
    }

    let (_, second) = post(&chat_url, &body);
    let cached = second["usage"]["prompt_tokens_details"]["cached_tokens"]
        .as_u64()
        .unwrap_or(0);
    assert!(cached >= 4_000 - 64, "only {cached} tokens were cached: {second}");
    let last = support::run_json(&["explain", "--router", &cluster.router(0), "--last", "--json"]);
    assert_eq!(last["chosen"], holder, "{last}");
    for candidate in last["candidates"].as_array().unwrap() {
        let zero = candidate["gpu_tokens"] == 0 && candidate["cpu_tokens"] == 0;
        assert_eq!(zero, candidate["why_zero"][0]["why"].is_string(), "{candidate}");
    }

    let events = stream(&chat_url, &chat(&system, "three", true));
    assert_eq!(events.last().map(String::as_str), Some("[DONE]"));
    assert!(events.len() > 3, "{events:?}");

    let status = cluster.status();
    assert_eq!(status["members"].as_array().unwrap().len(), 3);
    let workers = status["workers"].as_array().unwrap();
    assert_eq!(workers.len(), 4);
    assert!(workers.iter().all(|w| w["exact"] == true), "{status}");
    let (code, models) = get(&format!("{}/v1/models", cluster.router(0)));
    assert_eq!(code, 200);
    assert!(models.contains("cairn-demo"), "{models}");
    operator_commands_reach_every_router(&cluster);
    cluster.stop();
}

fn operator_commands_reach_every_router(cluster: &Cluster) {
    let index = cluster.index();
    let members = support::run_json(&["members", "--json", "--index", &index]);
    let mut ids: Vec<u64> = members
        .as_array()
        .unwrap()
        .iter()
        .map(|member| member["id"].as_u64().unwrap())
        .collect();
    ids.sort_unstable();
    assert_eq!(ids, [1, 2, 3], "{members}");
    let error = support::run_error(&["members", "--index", &index, "remove", "9"]);
    assert!(error.contains("node 9"), "{error}");

    let engine = cluster.engine(1);
    for (undo, draining) in [(None, true), (Some("--undo"), false)] {
        let mut drain = vec!["drain", engine.as_str(), "--json", "--index", index.as_str()];
        drain.extend(undo);
        let reply = support::run_json(&drain);
        assert_eq!(reply["draining"], draining, "{reply}");
        assert_eq!(reply["workers"].as_array().unwrap().len(), 1, "{reply}");
        on_every_router(cluster, "the router knows the engine's draining state", |status| {
            let workers = status["workers"].as_array()?;
            let worker = workers.iter().find(|w| w["engine_url"] == engine)?;
            (worker["draining"] == draining).then_some(())
        });
    }

    let pool = cluster.status()["workers"][0]["pool"].as_str().unwrap().to_owned();
    for (policy, used) in [("round-robin", "round-robin"), ("default", "kv")] {
        let reply = support::run_json(&["policy", &pool, policy, "--json", "--index", &index]);
        assert_eq!(reply["pool"], pool);
        assert_eq!(reply["policy"], policy);
        on_every_router(cluster, "the router uses the pool's policy", |status| {
            let found = status["pools"].as_array()?.iter().find(|p| p["pool"] == pool)?;
            (found["policy"] == used).then_some(())
        });
    }
}

/// Waits until the status of every router passes `check`.
fn on_every_router(cluster: &Cluster, what: &str, check: impl Fn(&Value) -> Option<()>) {
    for i in 0..2 {
        let url = format!("{}/cairn/status", cluster.router(i));
        eventually(what, || {
            let status: Value = serde_json::from_str(&get(&url).1).ok()?;
            check(&status)
        });
    }
}

#[test]
fn shutdown_finishes_streams_and_data_directory_is_locked() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().to_str().unwrap();
    let small = [
        "--engines",
        "sim:1",
        "--index-nodes",
        "1",
        "--routers",
        "1",
        "--data",
        data,
    ];
    let cluster = Cluster::up(&small);
    let router_config = || std::fs::read_to_string(folder.path().join("config/router-1.toml")).unwrap();
    let before = router_config();
    let error = support::run_error(&[&["up", "--port", "0"], &small[..]].concat());
    assert!(
        error.contains("another `cairn up`") && error.contains("--data"),
        "{error}"
    );
    assert_eq!(
        before,
        router_config(),
        "the rejected cluster changed the configuration"
    );

    let url = format!("{}/v1/completions", cluster.router(0));
    let body = serde_json::json!({
        "model": "cairn-demo", "prompt": "on", "stream": true, "max_tokens": 150, "ignore_eos": true
    });
    let (started, first) = std::sync::mpsc::channel();
    let reader = std::thread::spawn(move || {
        let mut lines = support::open_stream(&url, &body);
        started.send(lines.next().is_some()).unwrap();
        lines.last()
    });
    assert!(first.recv_timeout(TIMEOUT).unwrap());
    cluster.stop();
    assert_eq!(reader.join().unwrap().as_deref(), Some("[DONE]"));
}

/// The worker with the most cached GPU tokens, and their number; `None` if no worker has any.
fn best_gpu_match(decision: &Value) -> Option<(Value, u64)> {
    let candidates = decision["candidates"].as_array()?;
    let best = candidates
        .iter()
        .max_by_key(|c| c["gpu_tokens"].as_u64().unwrap_or(0))?;
    let tokens = best["gpu_tokens"].as_u64()?;
    (tokens > 0).then(|| (best["worker"].clone(), tokens))
}
