//! Engines that fetch cached blocks from each other.

use cairn_index::Role;
use cairn_router::Config;
use serde_json::{Value, json};

use super::client::{post, send};
use super::engine::{Engine, Seen};
use super::index::Index;
use super::routing::{TestCluster, tokens};

/// Two vLLM engines of which only the first has the prompt cached. `address` is where others can read its blocks.
async fn sharing_cluster(prompt: &[u32], address: Option<&str>) -> TestCluster {
    let index = Index::start().await;
    let (mut engines, mut workers) = (Vec::new(), Vec::new());
    for address in [address, Some("10.0.0.8:5710")] {
        let engine = Engine::start("m").await;
        workers.push(index.register_as(&engine.url(), Role::Both, 0, 1, |worker| {
            worker.bootstrap = address.map(str::to_owned);
        }));
        engines.push(engine);
    }
    index.store(&workers[0], prompt, "");
    TestCluster {
        index,
        engines,
        workers,
    }
}

/// Sends `body` once to each engine, and returns the `kv_transfer_params` that they got.
async fn params_at_each(cluster: &TestCluster, path: &str, body: &Value) -> Vec<Value> {
    let router = cluster
        .router_with(Config {
            allow_policy_header: true,
            ..cluster.config()
        })
        .await;
    for _ in 0..2 {
        let mut request = post(path, body.to_string());
        request
            .headers_mut()
            .insert("x-cairn-policy", "round-robin".parse().unwrap());
        let response = send(router.addr, request).await;
        assert_eq!(response.status, 200, "{response:?}");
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
