//! `cairn up` as in the README: requests succeed, a shared prefix is routed to the worker that has the prefix cached,
//! and the operator commands work.

use cairn_testkit::{HANG, assert_contains, eventually_blocking};
use serde_json::Value;

use crate::support::{self, Cluster, chat, explain, get, get_json, items, post, prose, stream, words};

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

    // The events arrive in several batches.
    let (holder, explained) = eventually_blocking("the other router knows the blocks", || {
        let decision = explain(&cluster.router(1), &body);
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
    let mut ids: Vec<u64> = items(&members).map(|member| member["id"].as_u64().unwrap()).collect();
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
        eventually_blocking(what, || {
            let status = get_json(&url);
            check(&status)
        });
    }
}

#[test]
fn shutdown_finishes_streams_and_data_directory_is_locked() {
    let folder = tempfile::tempdir().unwrap();
    let data = folder.path().to_str().unwrap();
    let options = ["--engines", "sim:1", "--data", data];
    let cluster = Cluster::small(&options);
    let router_config = || std::fs::read_to_string(folder.path().join("config/router-1.toml")).unwrap();
    let before = router_config();
    let error = support::run_error(&words("up --port 0", &options));
    assert_contains!(error, "another `cairn up`", "--data");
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
    assert!(first.recv_timeout(HANG).unwrap());
    cluster.stop();
    assert_eq!(reader.join().unwrap().as_deref(), Some("[DONE]"));
}

/// The worker with the most cached GPU tokens, and the token count; `None` if no worker has any.
fn best_gpu_match(decision: &Value) -> Option<(Value, u64)> {
    let candidates = decision["candidates"].as_array()?;
    let best = candidates
        .iter()
        .max_by_key(|c| c["gpu_tokens"].as_u64().unwrap_or(0))?;
    let tokens = best["gpu_tokens"].as_u64()?;
    (tokens > 0).then(|| (best["worker"].clone(), tokens))
}
