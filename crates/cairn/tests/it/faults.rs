//! Processes crash and KV events are lost under load. No request to a running router may fail, and the index must become exact
//! again.
//!
//! `CAIRN_SOAK=1` runs longer phases.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairn_testkit::eventually_blocking;
use serde_json::{Value, json};

use crate::support::load::{Load, PREFIXES};
use crate::support::{self, Cluster, chat, explain, get_json, items, metric_at, post, prose, responds, texts};

/// Requests per second.
const RATE: u64 = 50;
/// Number of prompts that only the engine with lost events has cached.
const OWN_PROMPTS: u64 = 4;

fn soak() -> bool {
    std::env::var_os("CAIRN_SOAK").is_some()
}

fn load_phase() -> Duration {
    if soak() {
        Duration::from_secs(15)
    } else {
        Duration::from_secs(3)
    }
}

/// Waits for a while under load, and checks that requests succeed meanwhile.
fn keep_running(load: &Load) {
    let before = load.succeeded();
    std::thread::sleep(load_phase());
    eventually_blocking("a request succeeds", || load.succeeded() > before);
}

fn leader(cluster: &Cluster) -> u64 {
    eventually_blocking("a leader is known", || {
        let status = std::panic::catch_unwind(|| cluster.status()).ok()?;
        status["leader"].as_u64().filter(|id| *id != 0)
    })
}

/// Waits until all members have the same contents at the same log index.
fn wait_for_equal_digests(cluster: &Cluster) -> Value {
    eventually_blocking("all members have one digest at one applied index", || {
        let status = std::panic::catch_unwind(|| cluster.status()).ok()?;
        let members = status["members"].as_array()?;
        let first = &members[0];
        let same = members.iter().all(|m| {
            m["role"] != "unreachable" && m["digest"] == first["digest"] && m["applied_index"] == first["applied_index"]
        });
        (same && members.len() == 3).then_some(status.clone())
    })
}

/// The workers that `cairn status` lists; none if the command fails.
fn workers(cluster: &Cluster) -> Vec<Value> {
    let status = std::panic::catch_unwind(|| cluster.status()).unwrap_or_default();
    status["workers"].as_array().cloned().unwrap_or_default()
}

/// Whether the index has the exact cache contents of every worker, and the workers for a failure's message.
///
/// `mispredicted` is a router's verdict on a worker that the index calls exact. It ends only with further hits on that worker.
fn index_is_exact(cluster: &Cluster) -> (bool, Vec<Value>) {
    let workers = workers(cluster);
    let is_exact = |w: &Value| (w["exact"] == true || w["reason"] == "mispredicted") && w["lease_live"] == true;
    (workers.len() == 4 && workers.iter().all(is_exact), workers)
}

/// Waits until the index has the exact cache contents of every worker, and no router doubts one.
fn wait_until_exact(cluster: &Cluster) {
    eventually_blocking("every worker is exact", || {
        let (is_exact, workers) = index_is_exact(cluster);
        (is_exact && workers.iter().all(|w| w["exact"] == true), workers)
    });
}

/// For each shared prefix, the cached tokens that a router knows of on the best worker.
fn cached_tokens(router: &str) -> Vec<u64> {
    (0..PREFIXES)
        .map(|s| {
            let decision = explain(router, &chat(&prose(s + 1_000, 320), "another question", false));
            items(&decision["candidates"])
                .filter_map(|c| c["gpu_tokens"].as_u64())
                .max()
                .unwrap_or(0)
        })
        .collect()
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn requests_survive_crash_of_every_role() {
    let cluster = Cluster::up(&["--sim-speed", "20"]);
    let routers = vec![cluster.router(0), cluster.router(1)];
    let load = Load::start(routers.clone(), RATE);
    keep_running(&load);

    let old_leader = leader(&cluster);
    cluster.crash(&format!("index-{old_leader}"));
    keep_running(&load);
    let new_leader = leader(&cluster);
    let follower = (1..=3).find(|id| *id != new_leader && *id != old_leader).unwrap();
    wait_for_all_members(&cluster);
    crash(&cluster, &format!("index-{follower}"));
    keep_running(&load);
    crash(&cluster, "router-1");
    keep_running(&load);
    crash(&cluster, "agent-1");
    keep_running(&load);
    wait_until_exact(&cluster);
    for name in ["agent-1", "agent-2", "index-1", "index-2", "index-3"] {
        crash(&cluster, name);
    }
    keep_running(&load);
    wait_until_exact(&cluster);

    let summary = load.stop();
    assert!(summary.failures.is_empty(), "{summary:?}");
    crash_an_engine(&cluster, routers);
    wait_for_equal_digests(&cluster);
    cluster.stop();
}

/// Crashes an engine under load. Requests without a response so far must succeed on another engine; only streams that had begun
/// may fail, with `upstream_cut`.
fn crash_an_engine(cluster: &Cluster, routers: Vec<String>) {
    let load = Load::start(routers, RATE);
    keep_running(&load);
    crash(cluster, "engine-1");
    keep_running(&load);
    let summary = load.stop();
    let failed = summary.failures.iter().find(|f| !f.contains("upstream_cut"));
    assert_eq!(failed, None, "of {} requests", summary.sent);
    let health = format!("{}/health", cluster.engine(0));
    eventually_blocking("the engine is restarted", || responds(&health));
    wait_until_exact(cluster);
}

/// Waits until all members are reachable. Digests can't be compared under load, since members apply entries at different times.
fn wait_for_all_members(cluster: &Cluster) {
    eventually_blocking("three members are reachable", || {
        let status = std::panic::catch_unwind(|| cluster.status()).ok()?;
        status["members"]
            .as_array()?
            .iter()
            .all(|m| m["role"] != "unreachable")
            .then_some(())
    });
}

/// Kills a process of the cluster, found by the configuration file, since the process may have been restarted with
/// another pid.
fn crash(cluster: &Cluster, name: &str) {
    let data = cluster.ready["data"].as_str().unwrap();
    let config = format!("{data}/config/{name}.toml");
    let running = || -> Vec<u64> {
        let found = std::fs::read_dir("/proc").unwrap().filter_map(|entry| {
            let pid: u64 = entry.ok()?.file_name().to_str()?.parse().ok()?;
            let line = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
            String::from_utf8_lossy(&line).contains(&config).then_some(pid)
        });
        found.collect()
    };
    let pid = eventually_blocking("exactly one such process runs", || <[u64; 1]>::try_from(running()).ok())[0];
    support::signal(pid, rustix::process::Signal::KILL);
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn restarted_router_recovers_its_view_from_the_index() {
    let cluster = Cluster::up(&["--sim-speed", "0"]);
    for s in 0..PREFIXES {
        let (status, response) = post(
            &format!("{}/v1/chat/completions", cluster.router(0)),
            &chat(&prose(s + 1_000, 320), "first", false),
        );
        assert_eq!(status, 200, "{response}");
    }
    // The events of one prompt arrive in several batches: wait until two polls in a row give the same result.
    let mut last = Vec::new();
    let before = eventually_blocking("all prefixes are known", || {
        let tokens = cached_tokens(&cluster.router(0));
        let settled = tokens == last && tokens.iter().all(|t| *t > 0);
        last.clone_from(&tokens);
        settled.then_some(tokens)
    });
    let next_seq = |engine| get_json(&format!("{}/sim/state", cluster.engine(engine)))["ranks"][0]["next_seq"].take();
    let published = [0, 1, 2, 3].map(next_seq);
    crash(&cluster, "router-1");
    eventually_blocking("the router is restarted", || {
        responds(&format!("{}/readyz", cluster.router(0)))
    });
    eventually_blocking("the router knows the same cached tokens as before", || {
        cached_tokens(&cluster.router(0)) == before
    });
    assert_eq!([0, 1, 2, 3].map(next_seq), published, "an engine published events");
    cluster.stop();
}

/// Event batches that the engine has dropped so far.
fn dropped(engine: &str) -> Option<u64> {
    let state = get_json(&format!("{engine}/sim/state"));
    state["ranks"][0]["dropped_batches"].as_u64()
}

/// Number of the next new prompt.
static NEXT_PROMPT: AtomicU64 = AtomicU64::new(0);

/// Makes an engine drop `batches` event batches; with `from_replay` the batches can't be replayed either.
fn lose_batches(engine: &str, batches: u64, from_replay: bool) {
    let before = dropped(engine).unwrap();
    let (status, body) = post(
        &format!("{engine}/sim/drop_events"),
        &json!({"batches": batches, "from_replay": from_replay}),
    );
    assert_eq!(status, 200, "{body}");
    while dropped(engine).unwrap() < before + batches {
        let senders: Vec<_> = (0..16)
            .map(|_| {
                let url = format!("{engine}/v1/completions");
                let from = NEXT_PROMPT.fetch_add(64, Ordering::Relaxed);
                std::thread::spawn(move || {
                    let agent = support::agent();
                    for i in from..from + 64 {
                        let tokens: Vec<u64> = (0..33)
                            .map(|t| (i * 7_919 + t * 104_729 + t * t * i + i / 3_900 * (t + 1)) % 3_900 + 10)
                            .collect();
                        let body = json!({"model": "cairn-demo", "prompt": tokens, "max_tokens": 1});
                        let mut response = agent.post(&url).send_json(&body).unwrap();
                        assert_eq!(response.status(), 200);
                        response.body_mut().read_to_string().unwrap();
                    }
                })
            })
            .collect();
        senders.into_iter().for_each(|s| s.join().unwrap());
    }
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn lost_events_are_replayed_or_reported_as_degraded() {
    let cluster = Cluster::up(&["--sim-speed", "0"]);
    let engine = cluster.engine(0);
    let load = Load::start(vec![cluster.router(0), cluster.router(1)], RATE);
    keep_running(&load);
    for batches in [5, 500] {
        lose_batches(&engine, batches, false);
        eventually_blocking("the index is exact", || index_is_exact(&cluster));
    }
    (0..OWN_PROMPTS).for_each(|n| send_long_prompt(&engine, 3_000 + n));
    eventually_blocking("the index is exact", || index_is_exact(&cluster));
    if soak() {
        // This loss evicts the earlier prompts. New events would verify the blocks before any response can, so the
        // prompts are cached again first.
        lose_batches(&engine, 50_000, true);
        (0..OWN_PROMPTS).for_each(|n| send_long_prompt(&engine, 3_000 + n));
    }
    lose_batches(&engine, 2_000, true);
    std::thread::sleep(load_phase());
    let summary = load.stop();
    assert!(summary.failures.is_empty(), "{:?}", summary.failures);

    // No router can know that the engine has evicted a shared prefix during the loss, until a request misses the
    // prefix. Two such misses are over 1 % of the next load, so the misses happen here.
    for s in 0..PREFIXES {
        let first_use = chat(&prose(s + 1_000, 320), "another question", false);
        assert_eq!(post(&format!("{engine}/v1/chat/completions"), &first_use).0, 200);
    }
    // While other blocks are unverified, predictions may exceed the reused tokens by at most 1 %.
    let before = predicted_and_cached(&cluster);
    let load = Load::start(vec![cluster.router(0), cluster.router(1)], RATE);
    std::thread::sleep(load_phase());
    load.stop();
    let after = predicted_and_cached(&cluster);
    let (predicted, cached) = (after.0 - before.0, after.1 - before.1);
    assert!(cached > 0.0, "no tokens were cached");
    assert!(
        predicted <= cached * 1.01,
        "predicted {predicted} cached tokens, engines reported {cached}"
    );
    // The cached tokens that engines report verify blocks, long before the whole cache is replaced. After a long loss,
    // routers distrust this engine's hits and may avoid the engine. So all other engines are drained.
    for other in 1..4 {
        support::run(&["drain", &cluster.engine(other), "--index", &cluster.index()]);
    }
    eventually_blocking("an unverified block is confirmed or removed", || {
        (0..OWN_PROMPTS).for_each(|n| send_long_prompt(&cluster.router(0), 3_000 + n));
        let agents = texts(&cluster.ready["agents"]);
        let counted = |name| agents.iter().any(|ops| metric_at(&format!("http://{ops}"), name) > 0.0);
        counted("cairn_agent_suspects_confirmed_total") || counted("cairn_agent_suspects_cut_total")
    });
    replace_cache_until_exact(&cluster, &engine);
    send_hits_until_trusted(&cluster);
    wait_for_equal_digests(&cluster);
    cluster.stop();
}

fn send_long_prompt(to: &str, n: u64) {
    let tokens: Vec<u64> = (0..4_000)
        .map(|t| (n * 6_271 + t * 7_907 + t * t * n) % 3_900 + 10)
        .collect();
    let body = json!({"model": "cairn-demo", "prompt": tokens, "max_tokens": 1});
    assert_eq!(post(&format!("{to}/v1/completions"), &body).0, 200);
}

/// Sends new prompts until the engine's whole cache is replaced; then every worker must be exact again.
fn replace_cache_until_exact(cluster: &Cluster, engine: &str) {
    let mut n = 0u64;
    eventually_blocking("the worker is exact after its cache was replaced", || {
        for _ in 0..16 {
            n += 1;
            send_long_prompt(engine, n);
        }
        index_is_exact(cluster)
    });
}

/// Routers may have seen wrong hits before anybody knew of the loss. Sends hits to the only engine that isn't drained, until no
/// router doubts its worker.
fn send_hits_until_trusted(cluster: &Cluster) {
    eventually_blocking("the worker's hits agree with the predictions", || {
        for router in 0..2 {
            (0..OWN_PROMPTS).for_each(|n| send_long_prompt(&cluster.router(router), 3_000 + n));
        }
        let workers = workers(cluster);
        let is_trusted = workers.iter().any(|w| w["draining"] == false && w["exact"] == true);
        (is_trusted, workers)
    });
}

/// Cached tokens that both routers predicted, and that the engines reported.
fn predicted_and_cached(cluster: &Cluster) -> (f64, f64) {
    let sum = |name: &str| (0..2).map(|r| metric_at(&cluster.router(r), name)).sum();
    (
        sum("cairn_router_predicted_tokens_total"),
        sum("cairn_router_cached_tokens_total"),
    )
}
