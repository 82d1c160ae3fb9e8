//! Engines that sleep, are paused, or also serve clients that bypass the router.

use std::time::Duration;

use cairn_testkit::eventually_blocking;
use serde_json::{Value, json};

use crate::support::{Cluster, agent, chat, get_json, metric_at, post, prose};

/// Requests of other clients: enough to matter, and few enough for a busy machine.
const OTHER_CLIENTS: usize = 24;

fn workers(router: &str) -> Vec<Value> {
    let status = get_json(&format!("{router}/cairn/status"));
    status["workers"].as_array().unwrap().clone()
}

/// Prompt tokens that an engine has processed.
fn prompt_tokens(engine: &str) -> f64 {
    metric_at(engine, "vllm:prompt_tokens_total")
}

fn ask(router: &str, seed: u64, words: usize) {
    let (status, response) = post(
        &format!("{router}/v1/chat/completions"),
        &chat(&prose(seed, words), "?", false),
    );
    assert_eq!(status, 200, "{response}");
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn engine_that_sleeps_or_is_paused_gets_no_requests() {
    let cluster = Cluster::small(&["--engines", "sim:2", "--sim-speed", "0"]);
    let (router, engine) = (cluster.router(0), cluster.engine(0));
    for (stop, start) in [("/sleep", "/wake_up"), ("/pause", "/resume")] {
        assert_eq!(post(&format!("{engine}{stop}"), &json!({})).0, 200);
        eventually_blocking("the router knows that the engine is out of service", || {
            workers(&router).iter().any(|worker| worker["why_not"] == "asleep")
        });
        let before = prompt_tokens(&engine);
        (0..8).for_each(|seed| ask(&router, seed, 300));
        assert_eq!(prompt_tokens(&engine), before, "{stop}");
        assert_eq!(post(&format!("{engine}{start}"), &json!({})).0, 200);
        let mut seed = 100;
        eventually_blocking("the engine gets requests again", || {
            seed += 1;
            ask(&router, seed, 300);
            prompt_tokens(&engine) > before
        });
    }
    cluster.stop();
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn engine_that_serves_other_clients_gets_fewer_requests() {
    let cluster = Cluster::small(&["--engines", "sim:3", "--sim-speed", "1"]);
    let (router, engine) = (cluster.router(0), cluster.engine(0));
    for client in 0..OTHER_CLIENTS {
        let mut body = chat(&prose(1_000 + client as u64, 300), "A long answer, please.", false);
        body["max_tokens"] = json!(20_000);
        body["ignore_eos"] = json!(true);
        let url = format!("{engine}/v1/chat/completions");
        // Ends when the cluster is stopped.
        std::thread::spawn(move || agent().post(&url).send_json(&body).map(drop));
    }
    eventually_blocking("the engine has computed all of their prompts", || {
        let computed = metric_at(&engine, "vllm:time_to_first_token_seconds_count");
        computed >= OTHER_CLIENTS as f64
    });
    eventually_blocking("the router knows of the other clients' requests", || {
        let unexplained = workers(&router)
            .iter()
            .filter_map(|worker| worker["unexplained"].as_u64())
            .max();
        unexplained >= Some(OTHER_CLIENTS as u64)
    });
    let before = prompt_tokens(&engine);
    for seed in 0..12 {
        ask(&router, seed, 2_000);
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(prompt_tokens(&engine), before, "two other engines are idle");
}
