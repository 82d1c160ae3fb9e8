//! Engines that fetch cached blocks from each other.

use cairn_router::Config;
use cairn_testkit::engine::{Engine, Seen};
use cairn_testkit::http::{With, ok, post};
use serde_json::{Value, json};

use super::cluster::{TestCluster, tokens};
use super::disaggregation::set_address;

/// Two vLLM engines of which only the first has the prompt cached. `address` is where others can read the first
/// engine's blocks.
async fn sharing_cluster(prompt: &[u32], address: Option<&str>) -> TestCluster {
    let addresses = [address, Some("10.0.0.8:5710")];
    let cluster = TestCluster::start_with(2, |i, worker| set_address(worker, addresses[i])).await;
    cluster.index.store(&cluster.workers[0], prompt, "");
    cluster
}

/// Sends `body` once to each engine, and returns the `kv_transfer_params` that the engines got.
async fn params_at_each(cluster: &TestCluster, path: &str, body: &Value) -> Vec<Value> {
    let router = cluster
        .router_with(Config {
            allow_policy_header: true,
            ..cluster.config()
        })
        .await;
    for _ in 0..2 {
        let request = post(path, body.to_string()).with("x-cairn-policy", "round-robin");
        ok(router.addr, request).await;
    }
    let params = |engine: &Engine| {
        let seen: Vec<Seen> = engine.seen().into_iter().filter(|seen| seen.path == path).collect();
        assert_eq!(seen.len(), 1, "each engine gets one request");
        serde_json::from_str::<Value>(&seen[0].body).unwrap()["kv_transfer_params"].clone()
    };
    cluster.engines.iter().map(params).collect()
}

#[tokio::test]
async fn request_names_the_engine_with_its_cached_blocks() {
    let prompt = tokens(5, 3_200);
    let cluster = sharing_cluster(&prompt, Some("10.0.0.7:5710")).await;
    // A client can't make engines connect to an address.
    let own = json!({"remote_kv_source": {"remote_host": "10.0.0.9", "remote_port": 1, "kv_request_id": "x"}});
    let body = json!({"model": "m", "prompt": prompt, "kv_transfer_params": own});
    let params = params_at_each(&cluster, "/v1/completions", &body).await;
    assert_eq!(params[0], Value::Null, "it has the blocks itself");
    let source = &params[1]["remote_kv_source"];
    assert_eq!(
        (&source["remote_host"], &source["remote_port"]),
        (&"10.0.0.7".into(), &5_710.into())
    );
    assert_eq!(source["kv_request_id"].as_str().map(str::len), Some(32));
}

#[tokio::test]
async fn engine_without_an_address_is_no_source() {
    let prompt = tokens(6, 3_200);
    let cluster = sharing_cluster(&prompt, None).await;
    let body = json!({"model": "m", "prompt": prompt});
    let params = params_at_each(&cluster, "/v1/completions", &body).await;
    assert_eq!(params, [Value::Null, Value::Null]);
}
