//! All paths except chat and text completions.

use cairn_testkit::engine::{Engine, Mode};
use cairn_testkit::http::{With, get, ok, open, post, scrape, send};
use cairn_tokens::{ChatRequest, ModelTokens};
use http_body_util::BodyExt;
use serde_json::json;

use super::cluster::{TestCluster, status_when};
use super::{config, router};

#[tokio::test]
async fn every_generating_path_goes_to_the_cached_prompt() {
    let cluster = TestCluster::start(3).await;
    let text = "a system prompt that many requests share. ".repeat(60);
    let chat = json!({"messages": [{"role": "system", "content": text}, {"role": "user", "content": "hi"}]});
    let tokens = ModelTokens::embedded().unwrap();
    let encode = |chat: &serde_json::Value| tokens.encode_chat(&ChatRequest::from_body(chat).unwrap()).unwrap().ids;
    let ids = encode(&chat);
    cluster.index.store(&cluster.workers[2], &ids, "");
    // In `/v1/responses`, vLLM adds the special tokens twice.
    let mut twice = chat.clone();
    twice["add_special_tokens"] = true.into();
    cluster.index.store(&cluster.workers[2], &encode(&twice), "");
    let plain = tokens.encode_prompt(&text, true).unwrap();
    cluster.index.store(&cluster.workers[1], &plain, "");
    for engine in &cluster.engines {
        // Otherwise the first response would say that the engine has nothing cached.
        engine.state.lock().cached_tokens = 2_000;
    }
    let router = cluster.router().await;
    let user = json!([{"role": "user", "content": "hi"}]);
    for (path, body, worker) in [
        (
            "/v1/messages",
            json!({"model": "m", "max_tokens": 5, "system": text, "messages": user}),
            2,
        ),
        (
            "/v1/responses",
            json!({"model": "m", "instructions": text, "input": "hi"}),
            2,
        ),
        (
            "/v1/responses",
            json!({"model": "m", "instructions": text, "input": user}),
            2,
        ),
        (
            "/generate",
            json!({"text": text, "sampling_params": {"max_new_tokens": 5}}),
            1,
        ),
        ("/generate", json!({"input_ids": ids}), 2),
        ("/invocations", json!({"messages": chat["messages"]}), 2),
    ] {
        let before = cluster.counts();
        let request = post(path, body.to_string()).with("x-cairn-debug", "1");
        let response = send(router.addr, request).await;
        assert_eq!(response.status, 200, "{path}: {response:?}");
        let hit: u32 = response.headers["x-cairn-overlap"].to_str().unwrap().parse().unwrap();
        assert!(hit > 100, "{path}: {hit} cached tokens");
        assert_eq!(cluster.counts()[worker], before[worker] + 1, "{path}");
    }
}

#[tokio::test]
async fn cache_hit_is_compared_only_if_the_chosen_rank_served_the_request() {
    // At this path, SGLang serves the request on the rank in the header, and vLLM before 0.33 on any.
    let body = json!({"model": "m", "input": "hi"}).to_string();
    for (version, ranks, compared) in [
        (Some("0.32.0"), 1, 64.0),
        (Some("0.32.0"), 2, 0.0),
        (Some("0.33.0"), 2, 64.0),
        (None, 2, 64.0),
    ] {
        let (engine, sglang) = (Engine::start("m").await, version.is_none());
        {
            let mut state = engine.state.lock();
            state.root = Some("cairn:embedded".into());
            state.cached_tokens = 64;
            state.sglang = sglang;
        }
        let relay = Engine::relaying(engine.addr, move |seen, response| {
            if seen.path == "/version" && !sglang {
                response.body = json!({"version": version}).to_string();
            }
        })
        .await;
        let mut config = config(&[&relay]);
        config.engine[0].ranks = ranks;
        let router = router(config).await;
        status_when(&router, |s| s["pools"][0]["tokenizer"].to_string().contains("built in")).await;
        ok(router.addr, post("/v1/responses", body.clone())).await;
        let total = scrape(router.addr, "cairn_router_cached_tokens_total").await;
        assert_eq!(total, compared, "{ranks} ranks, vLLM: {version:?}");
    }
}

#[tokio::test]
async fn other_paths_are_forwarded_unchanged() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    let text = r#"{"model":"m",  "query":"a","documents":["b"]}"#;
    for path in ["/rerank", "/v1/score", "/tokenize", "/v1/something/new", "/invocations"] {
        assert_eq!(
            send(router.addr, post(path, text)).await.status,
            if path == "/tokenize" { 404 } else { 200 }
        );
        if path != "/tokenize" {
            let seen = engine.seen().pop().unwrap();
            assert_eq!((seen.path.as_str(), seen.body.as_str()), (path, text));
        }
    }
    let form = "--x\r\ncontent-disposition: form-data; name=\"model\"\r\n\r\nm\r\n--x\r\n\
                content-disposition: form-data; name=\"file\"; filename=\"a.wav\"\r\n\r\nRIFF\r\n--x--\r\n";
    let request = post("/v1/audio/transcriptions", form).with("content-type", "multipart/form-data; boundary=x");
    ok(router.addr, request).await;
    let seen = engine.seen().pop().unwrap();
    assert_eq!(
        (seen.path.as_str(), seen.body.as_str()),
        ("/v1/audio/transcriptions", form)
    );
    let unknown = form.replace("\r\nm\r\n", "\r\nother\r\n");
    let request = post("/v1/audio/transcriptions", unknown).with("content-type", "multipart/form-data; boundary=x");
    assert_eq!(send(router.addr, request).await.error_code(), "model_not_found");
    assert_eq!(send(router.addr, get("/v1/models/m")).await.json()["id"], "m");
    assert_eq!(
        send(router.addr, get("/v1/models/other")).await.error_code(),
        "model_not_found"
    );
}

#[tokio::test]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn time_to_first_token_ends_with_the_first_output() {
    let engine = Engine::start("m").await;
    engine.state.lock().announces = true;
    engine.set(Mode::Hold { after: 0 });
    let router = router(config(&[&engine])).await;
    let count = async || scrape(router.addr, "cairn_router_ttft_seconds_count").await;
    for (served, (path, body)) in [
        ("/v1/responses", json!({"model": "m", "input": "hi", "stream": true})),
        ("/v1/completions", json!({"model": "m", "prompt": "hi", "stream": true})),
    ]
    .into_iter()
    .enumerate()
    {
        engine.hold();
        let mut stream = open(router.addr, post(path, body.to_string())).await.into_body();
        stream.frame().await.unwrap().unwrap();
        assert_eq!(
            count().await,
            served as f64,
            "{path}: the engine hasn't computed anything yet"
        );
        engine.release();
        stream.collect().await.unwrap();
        assert_eq!(count().await, served as f64 + 1.0, "{path}");
    }
}

#[tokio::test]
async fn sglang_serves_its_only_model_by_the_name_default() {
    let body = r#"{"model":"default","prompt":"hi"}"#;
    for sglang in [false, true] {
        let engine = Engine::start("m").await;
        engine.state.lock().sglang = sglang;
        let router = router(config(&[&engine])).await;
        let response = send(router.addr, post("/v1/completions", body)).await;
        assert_eq!(response.status, if sglang { 200 } else { 404 }, "{response:?}");
        if sglang {
            assert_eq!(engine.seen().pop().unwrap().body, r#"{"prompt":"hi","model":"m"}"#);
        }
    }
}

#[tokio::test]
async fn earlier_response_is_found_on_the_engine_that_has_it() {
    let engines = Engine::several::<4>("m").await;
    let router = router(config(&engines.each_ref())).await;
    for engine in &engines {
        engine.set(Mode::Status(404));
    }
    engines[2].set(Mode::Respond { chunks: 1 });
    let follow_up = json!({"model": "m", "input": "and?", "previous_response_id": "resp_1"}).to_string();
    for _ in 0..3 {
        ok(router.addr, get("/v1/responses/resp_1")).await;
        ok(router.addr, post("/v1/responses", follow_up.clone())).await;
    }
    engines[2].set(Mode::Status(404));
    assert_eq!(send(router.addr, get("/v1/responses/resp_2")).await.status, 404);
}

#[tokio::test]
async fn adapters_are_loaded_on_all_engines() {
    let engines = Engine::several::<2>("m").await;
    engines[1].state.lock().sglang = true;
    let router = router(config(&[&engines[0], &engines[1]])).await;
    let body = json!({"lora_name": "sql", "lora_path": "/adapters/sql"}).to_string();
    ok(router.addr, post("/v1/load_lora_adapter", body.clone())).await;
    for (engine, path) in engines.iter().zip(["/v1/load_lora_adapter", "/load_lora_adapter"]) {
        let seen = engine.seen().pop().unwrap();
        assert_eq!((seen.path.as_str(), &seen.body), (path, &body));
    }
    engines[1].set(Mode::Status(400));
    let response = send(router.addr, post("/v1/unload_lora_adapter", body.clone())).await;
    response.assert_error(502, "engine_failed");
    assert_eq!(response.json()["engines"].as_array().unwrap().len(), 2);
    let request = post("/v1/load_lora_adapter", body).with("x-forwarded-for", "10.0.0.1");
    assert_eq!(
        send(router.addr, request).await.status,
        401,
        "adapters are for operators only"
    );
}
