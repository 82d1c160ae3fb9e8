//! Routing with an index: cache hits, load, policies, and index nodes that fail.

use std::collections::BTreeMap;

use cairn_index::{Command, DegradedReason, Op, Role, SyncState};
use cairn_proto::v1::{feed_frame, soft_frame};
use cairn_router::{Config, Running};
use cairn_testkit::engine::{Engine, Mode};
use cairn_testkit::http::{With, get, ok, open, post, scrape, send};
use cairn_testkit::index::Index;
use cairn_testkit::{bounded, eventually};

use super::cluster::{TestCluster, explain, status, status_when, token_body, tokens, workers};
use super::router;

#[tokio::test]
async fn request_goes_to_the_worker_with_its_blocks() {
    let cluster = TestCluster::start(3).await;
    let prompt = tokens(1, 1000);
    cluster.index.store(&cluster.workers[2], &prompt[..800], "");
    cluster.engines[2].state.lock().cached_tokens = 800;
    let router = cluster.router().await;
    let request = post("/v1/completions", token_body(&prompt)).with("x-cairn-debug", "1");
    let response = ok(router.addr, request).await;
    assert_eq!(cluster.counts(), [0, 0, 1]);
    assert_eq!(response.headers["x-cairn-overlap"], "800");
    assert_eq!(
        response.headers["x-cairn-worker"],
        cluster.engines[2].source(0).as_str()
    );

    let explained = explain(&router, token_body(&prompt)).await;
    assert_eq!(explained["pool"], "m");
    assert_eq!(explained["tokens"], 1000);
    assert_eq!(explained["policy"], "kv");
    assert_eq!(explained["chosen"], cluster.engines[2].source(0));
    let rows = explained["candidates"].as_array().unwrap();
    assert_eq!(rows.len(), 3);
    for row in rows {
        for key in [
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
            assert!(row.get(key).is_some(), "{key} is missing in {row}");
        }
    }
    assert_eq!(rows[2]["gpu_tokens"], 800);
    assert_eq!(rows[0]["why_zero"][0]["why"], "cache_empty");
    assert_eq!(cluster.counts(), [0, 0, 1], "explain must not send the request");

    let past = send(router.addr, get("/cairn/decisions?limit=5")).await.json();
    assert_eq!(past["decisions"].as_array().unwrap().len(), 1);
    assert_eq!(past["decisions"][0]["chosen"], explained["chosen"]);
    assert_eq!(scrape(router.addr, "cairn_router_predicted_tokens_total").await, 800.0);
    assert_eq!(scrape(router.addr, "cairn_router_cached_tokens_total").await, 800.0);
}

#[tokio::test]
async fn chat_gets_the_engines_token_ids_and_cache_hit() {
    let cluster = TestCluster::start(2).await;
    let text = "a system prompt that many requests share. ".repeat(60);
    let body = serde_json::json!({"model": "alias/of-m", "messages": [
        {"role": "system", "content": text}, {"role": "user", "content": "hello \u{1f642} \u{d7}"}]});
    let model = cairn_tokens::ModelTokens::embedded().unwrap();
    let ids = model
        .encode_chat(&cairn_tokens::ChatRequest::from_body(&body).unwrap())
        .unwrap()
        .ids;
    cluster.index.store(&cluster.workers[1], &ids, "");
    let router = cluster.router().await;
    let explained = explain(&router, body.to_string()).await;
    assert_eq!(explained["tokens"], ids.len());
    assert_eq!(explained["chosen"], cluster.engines[1].source(0));
    let reordered = format!(
        r#"{{"messages":[{{"content":{},"role":"system"}},  {{"content":[{{"text":"hello \ud83d\ude42 \u00d7","type":"text"}}],"role":"user"}}],"model":"m"}}"#,
        serde_json::json!(text)
    );
    let again = explain(&router, reordered).await;
    assert_eq!(again["tokens"], explained["tokens"]);
    assert_eq!(
        again["candidates"][1]["gpu_tokens"],
        explained["candidates"][1]["gpu_tokens"]
    );
}

#[tokio::test]
async fn prompts_with_different_salts_share_no_blocks() {
    let cluster = TestCluster::start(2).await;
    let prompt = tokens(5, 640);
    cluster.index.store(&cluster.workers[0], &prompt, "a");
    let router = cluster.router().await;
    let hit_with = async |salt: Option<&str>| {
        let body = serde_json::json!({"model": "m", "prompt": prompt, "cache_salt": salt}).to_string();
        let explained = explain(&router, body).await;
        explained["candidates"][0]["gpu_tokens"].as_u64().unwrap()
    };
    assert_eq!(hit_with(Some("a")).await, 624);
    assert_eq!(hit_with(Some("b")).await, 0);
    assert_eq!(hit_with(None).await, 0);
}

#[tokio::test]
async fn rank_header_is_set_by_the_router_only() {
    let index = Index::start().await;
    let engine = Engine::start("m").await;
    // The engine confirms the prediction.
    engine.state.lock().cached_tokens = 304;
    let workers: Vec<_> = (0..2)
        .map(|rank| index.register(&engine.url(), Role::Both, rank, 2))
        .collect();
    let prompt = tokens(9, 320);
    index.store(&workers[1], &prompt, "");
    let cluster = TestCluster {
        index,
        engines: vec![engine],
        workers,
    };
    let running = cluster.router().await;
    let request = post("/v1/completions", token_body(&prompt)).with("x-data-parallel-rank", "0");
    ok(running.addr, request).await;
    assert_eq!(cluster.engines[0].seen()[0].headers["x-data-parallel-rank"], "1");
    // SGLang ignores the header here.
    let body = serde_json::json!({"input_ids": prompt, "routed_dp_rank": 0, "data_parallel_rank": 0});
    ok(running.addr, post("/generate", body.to_string())).await;
    let sent = cluster.engines[0].seen()[1].json();
    assert_eq!(
        (&sent["routed_dp_rank"], &sent["data_parallel_rank"]),
        (&1.into(), &1.into())
    );
}

#[tokio::test]
async fn last_view_is_used_while_no_index_node_is_reachable() {
    let cluster = TestCluster::start(2).await;
    let prompt = tokens(3, 480);
    cluster.index.store(&cluster.workers[1], &prompt, "");
    // The engine confirms the prediction of the last view.
    cluster.engines[1].state.lock().cached_tokens = 464;
    let router = cluster.router().await;
    cluster.index.kill();
    status_when(&router, |status| status["view"]["state"] == "last").await;
    for _ in 0..5 {
        ok(router.addr, post("/v1/completions", token_body(&prompt))).await;
    }
    let explained = send(router.addr, get("/cairn/decisions?limit=5")).await.body;
    assert_eq!(cluster.counts(), [0, 5], "{explained}");
}

#[tokio::test]
async fn view_leaves_a_stale_node_and_continues_at_its_index() {
    let cluster = TestCluster::start(1).await;
    let second = cluster.index.second_node().await;
    let config = Config {
        index: vec![cluster.index.url(), second.url()],
        ..cluster.config()
    };
    let router = cluster.router_with(config).await;
    let followed = status(&router).await["view"]["node"].as_str().unwrap().to_string();
    let (stale, fresh) = if followed == cluster.index.url() {
        (&cluster.index, &second)
    } else {
        (&second, &cluster.index)
    };
    stale.node.lock().quorum_age_ms = 5_000;
    let is_fresh = |view: &serde_json::Value| view["node"] == fresh.url() && view["state"] == "current";
    status_when(&router, |status| is_fresh(&status["view"])).await;
    let follow = fresh.node.lock().follows.last().unwrap().clone();
    assert!(
        follow.applied_index > 0,
        "the view must continue after its own log index"
    );
    assert_eq!(follow.digest, cluster.index.world.lock().state.digest().0);
}

#[tokio::test]
async fn router_starts_with_saved_engines_without_an_index() {
    let cluster = TestCluster::start(2).await;
    let dir = tempfile::tempdir().unwrap();
    let config = Config {
        data_dir: dir.path().display().to_string(),
        ..cluster.config()
    };
    let first = cluster.router_with(config.clone()).await;
    let file = dir.path().join("engines.commands");
    eventually("the router to save its engines", async || file.exists()).await;
    first.stop().await;
    cluster.index.kill();
    let second = router(config).await;
    assert_eq!(status(&second).await["view"]["state"], "absent");
    ok(second.addr, post("/v1/completions", token_body(&tokens(1, 100)))).await;
}

#[tokio::test]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn burst_of_one_cold_prefix_uses_at_most_two_workers() {
    for (round, n) in [(0u32, 1usize), (1, 2)] {
        // Each round has new routers. Used ones would have learned speeds from how long the test held their responses.
        let cluster = TestCluster::start(4).await;
        for engine in &cluster.engines {
            engine.set(Mode::Hold { after: 0 });
            engine.hold();
        }
        let routers = [cluster.router().await, cluster.router().await];
        let mut requests = Vec::new();
        for i in 0..16u32 {
            let mut prompt = tokens(50 + round, 3000);
            prompt.extend(tokens(1000 + round * 100 + i, 40));
            let body = serde_json::json!({"model": "m", "prompt": prompt, "stream": true}).to_string();
            let at = routers[i as usize % n].addr;
            requests.push(tokio::spawn(async move {
                send(at, post("/v1/completions", body)).await.status
            }));
            if n == 2 {
                // Routers exchange reservations every 50 ms, so the burst is spread over several exchanges.
                for router in &routers {
                    until_counted(router, u64::from(i) + 1).await;
                }
            }
        }
        eventually("all requests to reach an engine", async || {
            cluster.counts().iter().sum::<usize>() == 16
        })
        .await;
        let hit = cluster.counts().iter().filter(|count| **count > 0).count();
        assert!(hit <= 2, "round {round}: {:?}", cluster.counts());
        for engine in &cluster.engines {
            engine.release();
        }
        for request in requests {
            assert_eq!(request.await.unwrap(), 200);
        }
    }
}

/// Waits until a router counts this many requests of all routers on all workers.
async fn until_counted(router: &Running, requests: u64) {
    let count = |w: &serde_json::Value| w["own_requests"].as_u64().unwrap() + w["other_requests"].as_u64().unwrap();
    status_when(router, |status| workers(status).map(count).sum::<u64>() == requests).await;
}

#[tokio::test]
async fn router_counts_the_load_of_other_routers() {
    let cluster = TestCluster::start(2).await;
    for engine in &cluster.engines {
        engine.set(Mode::Hold { after: 1 });
    }
    let (a, b) = (cluster.router().await, cluster.router().await);
    let prompt = tokens(70, 2000);
    cluster.index.store(&cluster.workers[0], &prompt, "");
    cluster.caught_up(&a).await;
    cluster.caught_up(&b).await;
    let body = serde_json::json!({"model": "m", "prompt": prompt, "stream": true}).to_string();
    let mut streams = Vec::new();
    for _ in 0..3 {
        streams.push(open(a.addr, post("/v1/completions", body.clone())).await);
    }
    assert_eq!(cluster.counts(), [3, 0]);
    status_when(&b, |status| status["workers"][0]["other_requests"] == 3).await;
    let mut chosen = BTreeMap::new();
    for i in 0..20 {
        let explained = explain(&b, token_body(&tokens(2000 + i, 64))).await;
        *chosen
            .entry(explained["chosen"].as_str().unwrap().to_string())
            .or_insert(0) += 1;
    }
    let idle = cluster.engines[1].source(0);
    assert!(chosen.get(&idle).copied().unwrap_or(0) >= 18, "{chosen:?}");
    drop(streams);
    eventually("the engine to cancel the streams", async || {
        cluster.engines[0].running() == 0
    })
    .await;
}

#[tokio::test]
async fn router_learns_the_history_of_other_routers() {
    let cluster = TestCluster::start(4).await;
    for worker in &cluster.workers {
        let state = SyncState::Degraded(DegradedReason::NoEvents);
        cluster.index.ops(worker, vec![Op::SyncState(state)]);
    }
    let (a, b) = (cluster.router().await, cluster.router().await);
    let body = token_body(&tokens(70, 2000));
    let response = ok(a.addr, post("/v1/completions", body.clone()).with("x-cairn-debug", "1")).await;
    // A prefix in flight isn't among the `gpu_tokens`, and is forgotten within seconds.
    eventually("the other router to know the prompt", async || {
        let explained = explain(&b, body.clone()).await;
        let mut candidates = explained["candidates"].as_array().unwrap().iter();
        candidates.any(|candidate| candidate["gpu_tokens"] == 1920)
            && explained["chosen"] == response.headers["x-cairn-worker"].to_str().unwrap()
    })
    .await;
}

#[tokio::test]
async fn drain_and_cleared_cache_take_effect_immediately() {
    let cluster = TestCluster::start(2).await;
    let prompt = tokens(11, 640);
    cluster.index.store(&cluster.workers[0], &prompt, "");
    let router = cluster.router().await;
    cluster.index.ops(
        &cluster.workers[0],
        vec![Op::Clear {
            holder: cluster.workers[0].holders[0],
        }],
    );
    cluster.caught_up(&router).await;
    let explained = explain(&router, token_body(&prompt)).await;
    assert_eq!(explained["candidates"][0]["gpu_tokens"], 0);
    cluster.index.commit(&Command::SetDraining {
        worker: cluster.workers[1].worker,
        draining: true,
    });
    cluster.caught_up(&router).await;
    status_when(&router, |status| status["workers"][1]["draining"] == true).await;
    for i in 0..4 {
        ok(router.addr, post("/v1/completions", token_body(&tokens(i, 90)))).await;
    }
    assert_eq!(cluster.counts(), [4, 0]);
}

#[tokio::test]
async fn request_header_selects_the_policy_if_allowed() {
    let cluster = TestCluster::start(2).await;
    let prompt = tokens(21, 900);
    cluster.index.store(&cluster.workers[0], &prompt, "");
    let router = cluster
        .router_with(Config {
            allow_policy_header: true,
            ..cluster.config()
        })
        .await;
    for _ in 0..6 {
        let request = post("/v1/completions", token_body(&prompt)).with("x-cairn-policy", "round-robin");
        ok(router.addr, request).await;
    }
    assert_eq!(cluster.counts(), [3, 3]);
    let request = post("/v1/completions", token_body(&prompt)).with("x-cairn-policy", "best");
    let response = send(router.addr, request).await;
    response.assert_error(400, "unknown_policy");
    for engine in &cluster.engines {
        assert!(
            engine
                .seen()
                .iter()
                .all(|seen| !seen.headers.contains_key("x-cairn-policy"))
        );
    }
}

#[tokio::test]
async fn engine_tokenizes_if_the_routers_token_ids_differ() {
    let cluster = TestCluster::start(2).await;
    let theirs = tokens(77, 333);
    for engine in &cluster.engines {
        engine.state.lock().tokenize = Some(theirs.clone());
    }
    cluster.index.store(&cluster.workers[1], &theirs, "");
    let router = cluster.router().await;
    status_when(&router, |s| s["pools"][0]["tokenizer"].to_string().contains("differ")).await;
    let body = serde_json::json!({"model": "m", "prompt": "some text"}).to_string();
    for _ in 0..2 {
        let explained = explain(&router, body.clone()).await;
        assert_eq!(explained["tokens"], 333);
        assert_eq!(explained["candidates"][1]["gpu_tokens"], 320);
    }
    for engine in &cluster.engines {
        engine.kill();
    }
    let explained = send(router.addr, post("/cairn/explain", body.clone())).await;
    assert!(
        explained.status == 503 || explained.json()["tokens"] == 333,
        "{explained:?}"
    );
}

#[tokio::test]
async fn block_that_an_engine_misses_is_reported_to_its_agent() {
    let cluster = TestCluster::start(2).await;
    let prompt = tokens(3, 600);
    let (index, worker) = (&cluster.index, &cluster.workers[1]);
    let keys = index.store_in(worker, worker.holders[1], &prompt, "");
    let router = cluster.router().await;
    let mut frames = index.world.lock().subscribe();
    // The engine reports no cached tokens.
    let response = send(router.addr, post("/v1/completions", token_body(&prompt))).await;
    assert_eq!((response.status.as_u16(), cluster.counts()), (200, vec![0, 1]));
    let missed = async {
        loop {
            let Some(feed_frame::Frame::Soft(soft)) = frames.recv().await else {
                continue;
            };
            for frame in soft.frames {
                if let Some(soft_frame::Frame::Reused(report)) = frame.frame {
                    return (report.worker, report.missed);
                }
            }
        }
    };
    let missed = bounded("the report", missed).await;
    assert_eq!(missed, (worker.worker.0, keys[0].0));
}

#[tokio::test]
async fn prediction_for_a_prompt_with_an_image_is_not_compared() {
    let cluster = TestCluster::start(1).await;
    cluster.engines[0].state.lock().cached_tokens = 64;
    let router = cluster.router().await;
    let image = serde_json::json!({"type": "image_url", "image_url": {"url": "data:,"}});
    let text = serde_json::json!({"type": "text", "text": "Look closely. ".repeat(50)});
    for (content, compared) in [
        (serde_json::json!([text, image]), 0.0),
        (serde_json::json!([text]), 64.0),
    ] {
        let body = serde_json::json!({"model": "m", "messages": [{"role": "user", "content": content}]});
        ok(router.addr, post("/v1/chat/completions", body.to_string())).await;
        assert_eq!(
            scrape(router.addr, "cairn_router_cached_tokens_total").await,
            compared,
            "{content}"
        );
    }
}
