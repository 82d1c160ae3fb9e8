//! Disaggregated requests: prefill and decode engines that work, are overloaded or fail.

use cairn_index::{EngineType, Role, WorkerSpec};
use cairn_testkit::engine::{Engine, Mode, Seen};
use cairn_testkit::eventually;
use cairn_testkit::http::{get, json_when, ok, open, post, send};
use cairn_testkit::index::Index;

use super::cluster::{TestCluster, explain, tokens};
use super::faults::{STREAM, WHOLE, nothing_is_reserved};

/// A pool with `prefills` and `decodes` workers. The type of the prefill engines determines the protocol. The decode engines are SGLang's,
/// which serve no aggregated requests, so every request is disaggregated.
pub async fn pool(prefills: usize, decodes: usize, change: impl Fn(usize, &mut WorkerSpec)) -> TestCluster {
    let describe = |i, worker: &mut WorkerSpec| {
        worker.role = Role::Prefill;
        change(i, worker);
        if i >= prefills {
            worker.role = Role::Decode;
            set_type(worker, EngineType::Sglang);
        }
    };
    TestCluster::start_with(prefills + decodes, describe).await
}

pub fn set_type(worker: &mut WorkerSpec, engine: EngineType) {
    worker.describe(|description| description.engine = engine);
}

pub fn set_address(worker: &mut WorkerSpec, address: Option<&str>) {
    worker.describe(|description| description.bootstrap = address.map(str::to_owned));
}

/// A pool of two prefill and two decode workers that use vLLM's protocol.
async fn split_cluster() -> TestCluster {
    pool(2, 2, |_, _| ()).await
}

/// A long prompt.
fn long_body(stream: bool) -> String {
    serde_json::json!({"model": "m", "prompt": tokens(33, 3500), "stream": stream, "max_tokens": 50}).to_string()
}

#[tokio::test]
async fn decode_request_contains_transfer_params_of_prefill() {
    let cluster = split_cluster().await;
    let router = cluster.router().await;
    let response = ok(router.addr, post("/v1/completions", long_body(true))).await;
    assert!(response.body.ends_with("data: [DONE]\n\n"));
    let long = |seen: &Seen| seen.body.len() > 5_000;
    let prefill: Vec<_> = cluster.engines[..2]
        .iter()
        .flat_map(Engine::seen)
        .filter(long)
        .collect();
    assert_eq!(
        prefill.len(),
        1,
        "there must be one prefill request: {}",
        send(router.addr, get("/cairn/decisions?limit=1")).await.body
    );
    let sent = prefill[0].json();
    assert_eq!((&sent["max_tokens"], &sent["stream"]), (&1.into(), &false.into()));
    assert_eq!(sent["kv_transfer_params"]["do_remote_decode"], true);
    let decode = cluster.engines[2..]
        .iter()
        .flat_map(Engine::seen)
        .find(|seen| long(seen) && seen.body.contains("remote_engine_id"));
    let decode = decode.unwrap().json();
    assert_eq!(decode["kv_transfer_params"]["remote_engine_id"], "p1");
    assert_eq!(decode["max_tokens"], 50);

    // A client that disconnects during the prefill cancels the prefill.
    for engine in &cluster.engines[..2] {
        engine.set(Mode::Hang);
    }
    let at = router.addr;
    let request = tokio::spawn(async move { open(at, post("/v1/completions", long_body(true))).await });
    eventually("the prefill to start", async || {
        cluster.engines[..2].iter().any(|e| e.running() == 1)
    })
    .await;
    request.abort();
    eventually("the prefill to be cancelled", async || {
        cluster.engines[..2].iter().all(|e| e.running() == 0)
    })
    .await;

    // A failed prefill is retried once, with another pair.
    cluster.engines[0].set(Mode::Status(500));
    cluster.engines[1].set(Mode::Status(500));
    let before = cluster.counts();
    let response = send(router.addr, post("/v1/completions", long_body(false))).await;
    let tried = cluster.counts()[..2].iter().sum::<usize>() - before[..2].iter().sum::<usize>();
    assert!(tried <= 2, "{tried} prefills were tried");
    assert!(
        response.status == 500 && response.body.contains("scripted error"),
        "{response:?}"
    );
    nothing_is_reserved(&router).await;
}

#[tokio::test]
async fn sglang_requests_share_one_room_and_end_together() {
    let cluster = pool(1, 1, |i, worker| {
        set_type(worker, EngineType::Sglang);
        set_address(worker, (i == 0).then_some("10.0.0.7:8765"));
    })
    .await;
    let (prefill, decode) = (&cluster.engines[0], &cluster.engines[1]);
    let router = cluster.router().await;
    let response = ok(router.addr, post("/v1/completions", STREAM)).await;
    assert!(response.body.ends_with("data: [DONE]\n\n"));
    let body = |engine: &Engine| {
        let seen = engine.seen().into_iter().find(|seen| seen.path == "/v1/completions");
        serde_json::from_str::<serde_json::Value>(&seen.expect("the engine got no request").body).unwrap()
    };
    let (one, other) = (body(prefill), body(decode));
    assert_eq!(
        (&one["bootstrap_host"], &one["bootstrap_port"]),
        (&"10.0.0.7".into(), &8765.into())
    );
    for field in ["bootstrap_host", "bootstrap_port", "bootstrap_room", "prompt"] {
        assert_eq!(one[field], other[field], "{field}");
    }
    assert!(one["bootstrap_room"].as_i64().is_some_and(|room| room >= 0));

    // A failing decode engine and a disconnecting client both cancel the other requests.
    let running = |engine: &Engine| engine.running();
    prefill.set(Mode::Hang);
    decode.set(Mode::Status(400));
    let response = send(router.addr, post("/v1/completions", WHOLE)).await;
    assert_eq!(response.status, 400, "{response:?}");
    eventually("the prefill to be cancelled", async || running(prefill) == 0).await;

    decode.set(Mode::Hang);
    let at = router.addr;
    let request = tokio::spawn(async move { open(at, post("/v1/completions", STREAM)).await });
    eventually("both engines to get the request", async || {
        (running(prefill), running(decode)) == (1, 1)
    })
    .await;
    request.abort();
    eventually("both requests to be cancelled", async || {
        (running(prefill), running(decode)) == (0, 0)
    })
    .await;
    nothing_is_reserved(&router).await;
}

#[tokio::test]
async fn failing_decode_engine_is_replaced_by_another_pair() {
    let cluster = split_cluster().await;
    let router = cluster.router().await;
    // As after a restart of either engine: the decode engine can't fetch the blocks.
    cluster.engines[2].set(Mode::Status(500));
    let tried = || {
        let seen = cluster.engines[2].seen();
        seen.iter()
            .filter(|seen| seen.body.contains("remote_engine_id"))
            .count()
    };
    let mut sent = 0;
    while tried() == 0 {
        sent += 1;
        assert!(sent <= 20, "the failing engine got no decode request");
        let response = ok(router.addr, post("/v1/completions", long_body(true))).await;
        assert!(response.body.ends_with("data: [DONE]\n\n"));
    }
    assert_eq!(tried(), 1, "the request was sent to the failing engine again");
    nothing_is_reserved(&router).await;
}

#[tokio::test]
async fn dying_prefill_engine_is_replaced_by_another_pair() {
    let cluster = split_cluster().await;
    let router = cluster.router().await;
    for engine in &cluster.engines[..2] {
        engine.set(Mode::Hang);
    }
    let at = router.addr;
    let request = tokio::spawn(async move { send(at, post("/v1/completions", long_body(true))).await });
    let busy = || {
        let running = |engine: &Engine| engine.running() == 1;
        cluster.engines[..2].iter().position(running)
    };
    eventually("the prefill to start", async || busy().is_some()).await;
    let dies = busy().unwrap();
    let other = &cluster.engines[1 - dies];
    other.set(Mode::Respond { chunks: 3 });
    cluster.engines[dies].kill();
    let response = request.await.unwrap();
    assert_eq!(response.status, 200, "{response:?}");
    assert!(response.body.ends_with("data: [DONE]\n\n"));
    let seen = other.seen();
    assert!(
        seen.iter().any(|seen| seen.body.contains("do_remote_decode")),
        "the other prefill engine got no request"
    );
    nothing_is_reserved(&router).await;
}

#[tokio::test]
async fn retry_excludes_overloaded_prefill_engine() {
    for protocol in [EngineType::Vllm, EngineType::Sglang] {
        // There is only one decode engine, so the retry would fail if that engine were excluded.
        let cluster = pool(2, 1, |_, worker| set_type(worker, protocol)).await;
        let router = cluster.router().await;
        let count = |engine: &Engine| {
            let seen = engine.seen();
            seen.iter().filter(|seen| seen.path == "/v1/completions").count()
        };
        ok(router.addr, post("/v1/completions", long_body(true))).await;
        let prefills = &cluster.engines[..2];
        let busy = prefills.iter().position(|engine| count(engine) == 1).unwrap();
        // The next request with the same prompt goes to the same engine, which has the prompt cached.
        let sglang = protocol == EngineType::Sglang;
        prefills[busy].set(Mode::Status(if sglang { 429 } else { 503 }));
        if sglang {
            let seen = prefills[busy].seen();
            let request = seen.iter().find(|seen| seen.path == "/v1/completions").unwrap();
            let body = request.json();
            let bootstrap = (&body["bootstrap_host"], &body["bootstrap_port"]);
            assert_eq!(bootstrap, (&"127.0.0.1".into(), &8998.into()), "default address");
            // The decode engine gets the request at the same time and waits for the blocks.
            cluster.engines[2].set(Mode::Hang);
        }
        let at = router.addr;
        let request = tokio::spawn(async move { send(at, post("/v1/completions", long_body(true))).await });
        eventually("the rejected attempt", async || count(&prefills[busy]) == 2).await;
        eventually("the second attempt", async || count(&prefills[1 - busy]) == 1).await;
        if sglang {
            request.abort();
        } else {
            let response = request.await.unwrap();
            assert_eq!(response.status, 200, "{response:?}");
            assert!(response.body.ends_with("data: [DONE]\n\n"));
        }
        nothing_is_reserved(&router).await;
        assert_eq!(count(&prefills[busy]), 2, "the overloaded engine was tried again");
    }
}

/// A prefill engine and a decode engine that also serves whole requests, both vLLM.
async fn vllm_pair() -> TestCluster {
    let cluster = TestCluster::start_with(2, |i, worker| worker.role = [Role::Prefill, Role::Decode][i]).await;
    // A busy decode engine makes a split cheaper than computing the prompt there.
    cluster.engines[1].set(Mode::Hold { after: 1 });
    cluster
}

/// Opens streams on the decode engine until the next long prompt would be split.
async fn occupy(cluster: &TestCluster, router: &cairn_router::Running) -> Vec<http::Response<hyper::body::Incoming>> {
    let mut streams = Vec::new();
    eventually("a split", async || {
        let is_split = !explain(router, long_body(false)).await["decode"].is_null();
        if !is_split {
            // Two choices are never split, and a prompt with an image doesn't teach the router how fast the mock is.
            let image = serde_json::json!({"type": "image_url", "image_url": {"url": "http://images.invalid/a.png"}});
            let stream = serde_json::json!({"model": "m", "messages": [{"role": "user", "content": [image]}], "stream": true, "n": 2});
            streams.push(open(router.addr, post("/v1/chat/completions", stream.to_string())).await);
            assert!(cluster.engines[0].seen().is_empty());
        }
        is_split
    })
    .await;
    streams
}

#[tokio::test]
async fn requests_that_cannot_be_split_are_served_whole() {
    let prompt = tokens(40, 3500);
    let texts = [
        "several words of a long prompt ".repeat(400),
        "another prompt ".repeat(700),
    ];
    for (field, value) in [
        ("n", 2.into()),
        ("use_beam_search", true.into()),
        ("prompt_logprobs", 1.into()),
        ("prompt", serde_json::json!([prompt, prompt])),
        ("prompt", serde_json::json!(texts)),
        ("user", "plain".into()),
    ] {
        // A router that has seen how fast these engines are splits nothing.
        let cluster = vllm_pair().await;
        let router = cluster.router().await;
        let _streams = occupy(&cluster, &router).await;
        let mut body = serde_json::json!({"model": "m", "prompt": prompt, "max_tokens": 5});
        body[field] = value;
        let response = send(router.addr, post("/v1/completions", body.to_string())).await;
        assert_eq!(response.status, 200, "{field}: {response:?}");
        assert_eq!(cluster.engines[0].seen().len(), usize::from(field == "user"), "{field}");
    }
}

#[tokio::test]
async fn decode_engine_computes_the_prompt_if_the_prefill_engine_transfers_nothing() {
    let cluster = split_cluster().await;
    for engine in &cluster.engines[..2] {
        engine.state.lock().transfers = false;
    }
    let router = cluster.router().await;
    for _ in 0..20 {
        let response = ok(router.addr, post("/v1/completions", long_body(true))).await;
        assert!(response.body.ends_with("data: [DONE]\n\n"));
    }
    nothing_is_reserved(&router).await;
}

#[tokio::test]
async fn sglang_room_names_the_rank_of_the_prefill() {
    let index = Index::start().await;
    let (prefill, decode) = (Engine::start("m").await, Engine::start("m").await);
    let sglang = |worker: &mut cairn_index::WorkerSpec| set_type(worker, EngineType::Sglang);
    let mut workers = Vec::new();
    for rank in 0..8 {
        workers.push(index.register_as(&prefill.url(), Role::Prefill, rank, 8, sglang));
    }
    for rank in 0..2 {
        index.register_as(&decode.url(), Role::Decode, rank, 2, sglang);
    }
    let cached = tokens(3, 640);
    index.store(&workers[5], &cached, "");
    let cluster = TestCluster {
        index,
        engines: vec![prefill, decode],
        workers,
    };
    let router = super::router(cluster.config()).await;
    for i in 0..24 {
        let prompt = if i == 0 { cached.clone() } else { tokens(100 + i, 640) };
        let (path, body) = match i % 3 {
            2 => ("/generate", serde_json::json!({"input_ids": prompt})),
            more => (
                "/v1/completions",
                serde_json::json!({"model": "m", "prompt": prompt, "n": 1 + more, "max_tokens": 5}),
            ),
        };
        ok(router.addr, post(path, body.to_string())).await;
    }
    let rank_of = |seen: &Seen| {
        let body = seen.json();
        let rank = body["bootstrap_room"].as_u64().unwrap() % 8;
        assert_eq!(body["disagg_prefill_dp_rank"], rank);
        if seen.path == "/generate" {
            // Each engine gets its own rank.
            assert_eq!(seen.headers["x-data-parallel-rank"], body["routed_dp_rank"].to_string());
        }
        rank
    };
    let ranks: std::collections::BTreeSet<u64> = cluster.engines[1].seen().iter().map(rank_of).collect();
    for seen in cluster.engines[0].seen() {
        assert_eq!(seen.headers["x-data-parallel-rank"], rank_of(&seen).to_string());
    }
    assert!(ranks.len() > 2, "{ranks:?}");
}

#[tokio::test]
async fn engines_with_different_block_sizes_are_not_paired() {
    let cluster = pool(2, 2, |i, worker| worker.engine_block_size = [16, 64][i % 2]).await;
    let router = cluster.router().await;
    for i in 0..16 {
        let before = cluster.counts();
        let body = serde_json::json!({"model": "m", "prompt": tokens(i, 900)}).to_string();
        ok(router.addr, post("/v1/completions", body)).await;
        let used: Vec<usize> = (0..4).filter(|at| cluster.counts()[*at] > before[*at]).collect();
        assert!(used == [0, 2] || used == [1, 3], "{used:?}");
    }
}

#[tokio::test]
async fn blocks_of_a_rejected_decode_request_are_released() {
    let index = Index::start().await;
    let mut engines = Vec::new();
    for role in [Role::Prefill, Role::Decode] {
        let mut config = cairn_engine_sim::Config {
            listen: ([127, 0, 0, 1], 0).into(),
            model: "m".into(),
            ..cairn_engine_sim::Config::default()
        };
        config.timing.speed = 0.0;
        let engine = cairn_engine_sim::start(config).await.unwrap();
        index.register_as(&format!("http://{}", engine.http), role, 0, 1, |worker| {
            if role == Role::Decode {
                // Serves no whole requests, so every request is split.
                set_type(worker, EngineType::Sglang);
            }
        });
        engines.push(engine);
    }
    let config = cairn_router::Config {
        index: vec![index.url()],
        ..super::config(&[])
    };
    let router = super::router(config).await;
    let ids: Vec<u32> = (0..900).map(|i| i % 250).collect();
    // Only the decode engine sees the invalid value.
    let body = serde_json::json!({"model": "m", "prompt": ids, "max_tokens": 5, "min_tokens": -1}).to_string();
    let response = send(router.addr, post("/v1/completions", body)).await;
    assert_eq!(response.status, 400, "{response:?}");
    json_when(engines[0].http, "/sim/state", |state| {
        assert!(state["ranks"][0]["steps"].as_u64() > Some(0), "the prompt was computed");
        state["ranks"][0]["held"] == 0
    })
    .await;
    for engine in engines {
        engine.stop().await;
    }
}

#[tokio::test]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn decode_request_outlives_a_client_that_leaves_before_output() {
    let leave = async |mode: Mode, stream: bool| {
        let cluster = pool(1, 1, |_, _| ()).await;
        let router = cluster.router().await;
        let decode = &cluster.engines[1];
        decode.set(mode.clone());
        let client = tokio::spawn(send(router.addr, post("/v1/completions", long_body(stream))));
        eventually("the decode request", async || decode.running() == 1).await;
        let arrived = std::time::Instant::now();
        client.abort();
        nothing_is_reserved(&router).await;
        eventually("its cancellation", async || decode.running() == 0).await;
        // The engine's scheduler may not have the request yet, and couldn't free the prefill's blocks.
        assert!(arrived.elapsed().as_secs() >= 2, "{mode:?}, stream: {stream}");
        assert_eq!(
            decode.seen().len(),
            1,
            "a release could free blocks that are being read"
        );
    };
    tokio::join!(
        leave(Mode::Hang, false),
        leave(Mode::Hang, true),
        leave(Mode::Hold { after: 0 }, true)
    );
}
