//! An agent that starts after the engine learns what the engine had cached before.

use std::time::Duration;

use cairn_testkit::{eventually_blocking, metric};
use serde_json::json;

use crate::support::{get, get_json, post, roles, run_json, tokens};

/// Conversations over four long system prompts, as token ids.
struct Conversations {
    all: Vec<Vec<u32>>,
    turns: u32,
}

impl Conversations {
    /// Sends `count` turns to an engine or a router, one after the other.
    fn send(&mut self, url: &str, count: usize) {
        for _ in 0..count {
            self.turns += 1;
            let at = self.turns as usize % self.all.len();
            let mut prompt = self.all[at].clone();
            if prompt.len() > 3_000 {
                prompt = tokens(at as u32 % 4 + 1, 900);
            }
            prompt.extend(tokens(100 + self.turns, 60 + self.turns % 50));
            let body = json!({"model": "cairn-demo", "prompt": prompt, "max_tokens": 40, "return_token_ids": true});
            let (status, response) = post(&format!("{url}/v1/completions"), &body);
            assert_eq!(status, 200, "{response}");
            let output = response["choices"][0]["token_ids"].as_array().unwrap();
            prompt.extend(output.iter().map(|token| token.as_u64().unwrap() as u32));
            self.all[at] = prompt;
            // As long as a client needs for the next message, so that the engine's events arrive first.
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

/// Predicted and reported cached tokens so far.
fn predicted_and_cached(router: &str) -> (f64, f64) {
    let page = get(&format!("{router}/metrics")).1;
    let total = |name| metric(&page, name);
    (
        total("cairn_router_predicted_tokens_total"),
        total("cairn_router_cached_tokens_total"),
    )
}

#[test]
#[ignore = "slow; `cargo xtask verify` runs it"]
fn agent_learns_what_a_running_engine_had_cached() {
    let folder = tempfile::tempdir().unwrap();
    let at = folder.path();
    let config = "[timing]\nspeed = 0.0\n[events]\nreplay_endpoint = \"\"\n";
    let (_engine, engine) = roles::engine(at, "engine", config);
    let mut conversations = Conversations {
        all: (0..16).map(|i| tokens(i % 4 + 1, 900)).collect(),
        turns: 0,
    };
    conversations.send(&engine, 48);

    let (_roles, address) = roles::index(at, &[(&engine, "both")], "");
    let (_router, router) = roles::router(at, 1, &format!("index = [\"{address}\"]\n"));
    eventually_blocking("the router has a worker with missing events", || {
        let status = get_json(&format!("{router}/cairn/status"));
        let worker = &status["workers"][0];
        worker["eligible"] == true && worker["claim"] == "gap"
    });
    let status = run_json(&["status", "--json", "--index", &address]);
    assert_eq!(status["workers"][0]["exact"], false, "{status}");

    conversations.send(&router, 100);
    let learnt = predicted_and_cached(&router);
    conversations.send(&router, 150);
    let end = predicted_and_cached(&router);
    let (predicted, cached) = (end.0 - learnt.0, end.1 - learnt.1);
    println!("learning: {learnt:?}; then {predicted} predicted, {cached} reported");
    assert!(cached > 150.0 * 900.0, "only {cached} tokens were cached");
    assert!(
        predicted >= cached * 0.95 && predicted <= cached * 1.01,
        "{predicted} cached tokens predicted, {cached} reported; before: {learnt:?}"
    );
}
