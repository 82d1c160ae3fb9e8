//! Engines that fetch cached blocks from each other.

use cairn_index::{PeerTier, Role, WorkerSpec};
use cairn_router::{Config, Running, TenantConfig};
use cairn_testkit::engine::{Engine, Seen};
use cairn_testkit::http::{With, get, ok, post};
use serde_json::{Value, json};

use super::cluster::{TestCluster, explain, status, status_when, token_body, tokens, workers};
use super::disaggregation::{pool, set_address};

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

/// Gives worker `i` a peer tier at the port `i + 1`.
fn set_tier(i: usize, worker: &mut WorkerSpec, chunk_tokens: u32) {
    worker.describe(|description| {
        description.peer_tier = PeerTier {
            address: Some(format!("127.0.0.1:{}", i + 1)),
            exists: Some(true),
            chunk_tokens: Some(chunk_tokens),
        };
    });
}

/// A fleet in which worker 0 is the source, and worker 1 computes all prompts.
struct Pair {
    cluster: TestCluster,
    router: Running,
}

impl Pair {
    async fn start(change: impl Fn(usize, &mut WorkerSpec)) -> Self {
        let describe = |i, worker: &mut WorkerSpec| {
            set_tier(i, worker, 16);
            change(i, worker);
        };
        Self::of(TestCluster::start_with(2, describe).await, |_| ()).await
    }

    async fn of(cluster: TestCluster, configure: impl FnOnce(&mut Config)) -> Self {
        cluster.index.commit(&cairn_index::Command::SetDraining {
            worker: cluster.workers[0].worker,
            draining: true,
        });
        let mut config = cluster.config();
        configure(&mut config);
        let router = cluster.router_with(config).await;
        Self { cluster, router }
    }

    /// A new prompt. The source has the first `on_gpu` tokens on its GPU, and the first `in_tier` in its CPU cache.
    async fn cached(&self, on_gpu: usize, in_tier: usize, salt: &str) -> Vec<u32> {
        let TestCluster { index, workers, .. } = &self.cluster;
        let prompt = tokens(index.world.lock().state.applied().0 as u32, 3_500);
        index.store(&workers[0], &prompt[..on_gpu], salt);
        index.store_in(&workers[0], workers[0].holders[1], &prompt[..in_tier], salt);
        self.cluster.caught_up(&self.router).await;
        prompt
    }

    /// Sends a request, of which the reader reports `cached` tokens. Returns the reader's `kv_transfer_params`.
    async fn send(&self, body: String, cached: u64) -> Value {
        self.cluster.engines[1].state.lock().cached_tokens = cached;
        ok(self.router.addr, post("/v1/completions", body)).await;
        super::faults::nothing_is_reserved(&self.router).await;
        self.last_params()
    }

    fn last_params(&self) -> Value {
        let seen = self.cluster.engines[1].seen();
        let last = seen.iter().rfind(|seen| seen.body.len() > 5_000);
        last.unwrap().json()["kv_transfer_params"].take()
    }

    /// Sends a request that names the source. The reader reports `cached` tokens.
    async fn fetch(&self, cached: u64) -> Value {
        let params = self
            .send(token_body(&self.cached(3_200, 3_200, "").await), cached)
            .await;
        assert_eq!(params["remote_kv_source"]["remote_port"], 1);
        params
    }

    /// The tokens that the reader is expected to fetch of a prompt with these cached parts.
    async fn predicted(&self, on_gpu: usize, in_tier: usize) -> u64 {
        let prompt = self.cached(on_gpu, in_tier, "").await;
        let explained = explain(&self.router, token_body(&prompt)).await;
        let candidates = explained["candidates"].as_array().unwrap().iter();
        candidates.filter_map(|row| row["peer_tokens"].as_u64()).sum()
    }

    async fn findings(&self) -> Vec<String> {
        let status = status(&self.router).await;
        let checks = status["findings"].as_array().unwrap().iter();
        let checks = checks.filter_map(|finding| finding["check"].as_str());
        checks
            .filter(|check| check.starts_with("peer"))
            .map(str::to_owned)
            .collect()
    }
}

#[tokio::test]
async fn first_fetch_of_a_pair_is_never_predicted() {
    let pair = Pair::start(|_, _| ()).await;
    let source = &pair.cluster.engines[0];
    for _ in 0..2 {
        assert_eq!(pair.predicted(3_200, 3_200).await, 0);
        pair.fetch(0).await;
        assert_eq!(pair.predicted(3_200, 3_200).await, 3_200);
        // The source restarts.
        source.state.lock().down = true;
        status_when(&pair.router, |status| {
            workers(status).any(|worker| worker["health"] == "unhealthy")
        })
        .await;
        source.state.lock().down = false;
    }
}

#[tokio::test]
async fn only_whole_chunks_of_the_cpu_cache_are_predicted() {
    let pair = Pair::start(|i, worker| set_tier(i, worker, 256)).await;
    pair.fetch(0).await;
    assert_eq!(pair.predicted(3_200, 1_008).await, 768);
    assert_eq!(pair.predicted(16, 3_072).await, 3_072);
    assert_eq!(pair.predicted(3_200, 240).await, 0);
}

#[tokio::test]
async fn explanation_and_savings_name_the_peer() {
    let pair = Pair::start(|_, _| ()).await;
    let name = pair.cluster.engines[0].source(0);
    for (cached, is_first) in [(0, true), (3_200, false)] {
        pair.fetch(cached).await;
        let decisions = ok(pair.router.addr, get("/cairn/decisions?limit=1")).await.json();
        let expected = json!({"worker": name, "tokens": 3_200, "opens_session": is_first});
        assert_eq!(decisions["decisions"][0]["peer"], expected);
    }
    let expected = json!([{"pool": "m", "worker": name, "fetches": 1, "empty_fetches": 0, "tokens": 3_200}]);
    cairn_testkit::http::json_when(pair.router.addr, "/cairn/savings", |savings| {
        savings["peers"] == expected
    })
    .await;
}

#[tokio::test]
async fn list_of_prompts_names_no_peer() {
    let pair = Pair::start(|_, _| ()).await;
    pair.fetch(0).await;
    let prompts = [pair.cached(3_200, 3_200, "").await, tokens(1, 100)];
    let body = json!({"model": "m", "prompt": prompts});
    assert_eq!(pair.send(body.to_string(), 0).await, Value::Null);
}

#[tokio::test]
async fn engines_that_cannot_exchange_blocks_name_no_peer() {
    type Change = fn(usize, &mut WorkerSpec);
    let cases: [(Change, &[&str]); 4] = [
        (
            |i, worker| worker.describe(|own| own.revision = Some(format!("r{i}"))),
            &[],
        ),
        (
            |i, worker| worker.describe(|own| own.transfer_domain = Some(format!("d{i}"))),
            &[],
        ),
        (|i, worker| set_tier(i, worker, 16 << i), &["peer_chunks"]),
        (
            |i, worker| worker.describe(|own| own.peer_tier.exists = Some(i == 0)),
            &["peer_tier"],
        ),
    ];
    for (change, findings) in cases {
        let pair = Pair::start(change).await;
        let prompt = pair.cached(3_200, 3_200, "").await;
        assert_eq!(pair.send(token_body(&prompt), 0).await, Value::Null);
        assert_eq!(pair.findings().await, findings);
    }
}

#[tokio::test]
async fn tenant_fetches_only_blocks_with_its_own_salt() {
    let folder = tempfile::tempdir().unwrap();
    let tenant = |name: &str| {
        let file = folder.path().join(name);
        std::fs::write(&file, format!("key-of-{name:0>32}")).unwrap();
        TenantConfig::new(name, file)
    };
    let cluster = TestCluster::start_with(2, |i, worker| set_tier(i, worker, 16)).await;
    let pair = Pair::of(cluster, |config| config.tenant = vec![tenant("a"), tenant("b")]).await;
    let send = async |name: &str, body: Value| {
        let request =
            post("/v1/completions", body.to_string()).with("authorization", &format!("Bearer key-of-{name:0>32}"));
        ok(pair.router.addr, request).await;
        pair.last_params()
    };
    send("a", json!({"model": "m", "prompt": tokens(1, 3_500)})).await;
    let sent = pair.cluster.engines[1].seen().pop().unwrap().json();
    let salt = sent["cache_salt"].as_str().unwrap();
    let prompt = pair.cached(3_200, 3_200, salt).await;
    for other_salt in [Value::Null, json!(salt)] {
        let body = json!({"model": "m", "prompt": prompt, "cache_salt": other_salt});
        assert_eq!(send("b", body).await, Value::Null);
    }
    let params = send("a", json!({"model": "m", "prompt": prompt})).await;
    assert_eq!(params["remote_kv_source"]["remote_port"], 1);
}

#[tokio::test]
async fn empty_fetches_end_the_predictions_and_are_reported() {
    let pair = Pair::start(|_, _| ()).await;
    for _ in 0..3 {
        pair.fetch(0).await;
    }
    cairn_testkit::eventually("the finding", async || {
        assert_eq!(pair.predicted(3_200, 3_200).await, 0);
        pair.send(token_body(&pair.cached(3_200, 3_200, "").await), 0).await;
        pair.findings().await == ["peer_fetch_fails"]
    })
    .await;
}

#[tokio::test]
async fn prefill_request_names_the_peer_and_clients_cannot() {
    let pair = Pair::of(pool(2, 1, |i, worker| set_tier(i, worker, 16)).await, |_| ()).await;
    let own = json!({"remote_kv_source": {"remote_host": "127.0.0.1", "remote_port": 9, "kv_request_id": "x"}});
    let body = |prompt| json!({"model": "m", "prompt": prompt, "kv_transfer_params": own}).to_string();
    let without = pair.send(body(tokens(1, 3_500)), 0).await;
    assert_eq!(without["do_remote_decode"], true);
    assert_eq!(without["remote_kv_source"], Value::Null);
    let mut with = pair.send(body(pair.cached(3_200, 3_200, "").await), 0).await;
    let source = with.as_object_mut().unwrap().remove("remote_kv_source").unwrap();
    assert_eq!((&source["remote_port"], with), (&json!(1), without));
    let decodes = pair.cluster.engines[2].seen();
    assert!(decodes.iter().all(|seen| !seen.body.contains("remote_kv_source")));
    assert_eq!(pair.predicted(3_200, 3_200).await, 3_200);
}

#[tokio::test]
async fn prefill_fetches_from_a_vllm_decode_engine() {
    let describe = |i, worker: &mut WorkerSpec| {
        set_tier(i, worker, 16);
        if i == 0 {
            worker.role = Role::Decode;
        }
    };
    Pair::of(pool(2, 1, describe).await, |_| ()).await.fetch(0).await;
}

#[tokio::test]
async fn mooncake_keeps_its_parameters_and_its_address_is_no_peer() {
    for has_tier in [true, false] {
        let server = Engine::start("m").await;
        let bootstrap = Engine::relaying(server.addr, |_, response| {
            response.body = json!({"0": {"engine_id": "e"}}).to_string();
        })
        .await;
        let describe = |i, worker: &mut WorkerSpec| {
            set_address(worker, Some(&bootstrap.addr.to_string()));
            if has_tier {
                set_tier(i, worker, 16);
            }
        };
        let pair = Pair::of(pool(2, 1, describe).await, |_| ()).await;
        pair.cluster.engines[1].state.lock().transfers = false;
        for _ in 0..2 {
            let params = pair.send(token_body(&pair.cached(3_200, 3_200, "").await), 0).await;
            let decode = pair.cluster.engines[2].seen().pop().unwrap().json()["kv_transfer_params"].take();
            assert_eq!(params["remote_kv_source"]["remote_port"], json!(has_tier.then_some(1)));
            assert!(params["transfer_id"].is_string() && params["do_remote_decode"] == true);
            assert_eq!(decode["transfer_id"], params["transfer_id"]);
            assert_eq!(decode["remote_bootstrap_addr"], bootstrap.url());
        }
    }
}
