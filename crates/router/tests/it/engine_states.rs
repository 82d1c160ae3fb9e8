//! Engines with API keys, paused and busy engines, and engines that serve other names than their neighbours.

use cairn_router::{Config, TenantConfig};
use cairn_testkit::engine::{Engine, Mode};
use cairn_testkit::eventually;
use cairn_testkit::http::{With, get, ok, post, send};

use super::cluster::{TestCluster, explain, status_when, token_body, tokens, workers};
use super::faults::{STREAM, WHOLE};
use super::{config, router};

fn body(model: &str) -> String {
    serde_json::json!({"model": model, "prompt": "hi"}).to_string()
}

#[tokio::test]
async fn router_has_the_key_of_its_engines() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    for sglang in [false, true] {
        let engine = Engine::start("m").await;
        {
            let mut state = engine.state.lock();
            state.sglang = sglang;
            state.api_key = Some("engine-key".into());
        }
        let mut config = config(&[&engine]);
        config.engine[0].api_key_file = file("engine", "engine-key\n").display().to_string();
        // Clients that aren't tenants have the engine's key themselves.
        let plain = router(config.clone()).await;
        assert_eq!(send(plain.addr, post("/v1/completions", WHOLE)).await.status, 401);
        let request = post("/v1/completions", WHOLE).with("authorization", "Bearer engine-key");
        ok(plain.addr, request).await;

        let tenants = router(Config {
            tenant: vec![TenantConfig::new("a", file("tenant", "'the-key-of-the-tenant'"))],
            ..config
        })
        .await;
        assert_eq!(send(tenants.addr, post("/v1/completions", WHOLE)).await.status, 401);
        let request = post("/v1/completions", WHOLE).with("authorization", "Bearer the-key-of-the-tenant");
        ok(tenants.addr, request).await;
    }
}

#[tokio::test]
async fn missing_engine_key_is_named() {
    let engine = Engine::start("m").await;
    engine.state.lock().api_key = Some("engine-key".into());
    let running = cairn_router::start(config(&[&engine])).await.unwrap();
    eventually("the setting in the reason", async || {
        let ready = send(running.addr, get("/readyz")).await;
        assert_eq!(ready.status, 503);
        ready.body.contains("engine_api_key_file").then_some(()).ok_or(ready)
    })
    .await;
}

#[tokio::test]
async fn readiness_without_engines_waits_only_for_the_start() {
    let engine = Engine::start("m").await;
    engine.state.lock().api_key = Some("engine-key".into());
    let running = cairn_router::start(config(&[&engine])).await.unwrap();
    let status = async |path| send(running.addr, get(path)).await.status;
    assert_eq!(status("/readyz?exclude=engines").await, 503, "it has no key");
    engine.state.lock().api_key = None;
    eventually("the start", async || status("/readyz?exclude=engines").await == 200).await;
    drop(engine);
    eventually("no engine", async || status("/readyz").await == 503).await;
    assert_eq!(status("/readyz?exclude=engines").await, 200);
}

#[tokio::test]
async fn paused_engine_gets_no_requests() {
    for sglang in [false, true] {
        let engines = Engine::several::<2>("m").await;
        for engine in &engines {
            let mut state = engine.state.lock();
            (state.sglang, state.paused) = (sglang, Some(false));
        }
        let router = router(config(&[&engines[0], &engines[1]])).await;
        let asleep = |worker: &&serde_json::Value| worker["why_not"] == "asleep";
        engines[0].state.lock().paused = Some(true);
        engines[0].set(Mode::Hang);
        status_when(&router, |status| workers(status).filter(asleep).count() == 1).await;
        for _ in 0..8 {
            ok(router.addr, post("/v1/completions", WHOLE)).await;
        }
        assert!(engines[0].seen().is_empty());
        engines[0].set(Mode::Respond { chunks: 1 });
        engines[0].state.lock().paused = Some(false);
        eventually("a request after the pause", async || {
            ok(router.addr, post("/v1/completions", WHOLE)).await;
            !engines[0].seen().is_empty()
        })
        .await;
    }
}

#[tokio::test]
async fn busy_sglang_engine_stays_healthy() {
    let engine = Engine::start("m").await;
    engine.state.lock().sglang = true;
    let router = router(config(&[&engine])).await;
    // The engine never answers `/health`. Two failed checks would make the engine unhealthy.
    for _ in 0..5 {
        engine.polled("/ping", 1).await;
        ok(router.addr, post("/v1/completions", WHOLE)).await;
    }
}

#[tokio::test]
async fn name_of_some_engines_is_sent_to_these_only() {
    let engines = Engine::several::<2>("m").await;
    for engine in &engines {
        engine.state.lock().checks_model = true;
    }
    engines[0].state.lock().models.push(("only0".into(), None));
    let router = router(config(&[&engines[0], &engines[1]])).await;
    for _ in 0..10 {
        ok(router.addr, post("/v1/completions", body("only0"))).await;
    }
    assert_eq!((engines[0].seen().len(), engines[1].seen().len()), (10, 0));
}

#[tokio::test]
async fn engine_that_returns_with_another_model_gets_no_old_requests() {
    let mut first = Engine::start("m").await;
    let second = Engine::start("m").await;
    let router = router(config(&[&first, &second])).await;
    let port = first.addr.port();
    first.kill();
    for _ in 0..8 {
        ok(router.addr, post("/v1/completions", body("m"))).await;
    }
    first = Engine::start_at(port, "other").await;
    first.state.lock().checks_model = true;
    for _ in 0..30 {
        ok(router.addr, post("/v1/completions", body("m"))).await;
    }
    let served = async || send(router.addr, post("/v1/completions", body("other"))).await.status == 200;
    eventually("the new model", served).await;
}

#[tokio::test]
async fn adapters_have_the_name_that_each_engine_type_expects() {
    for (sglang, expected) in [(false, "sql"), (true, "m:sql")] {
        let engine = Engine::start("m").await;
        {
            let mut state = engine.state.lock();
            state.sglang = sglang;
            state.models.push(("sql".into(), Some("m".into())));
        }
        let router = router(config(&[&engine])).await;
        for name in ["sql", "m:sql"] {
            let response = send(router.addr, post("/v1/completions", body(name))).await;
            assert_eq!(
                (response.status.as_u16(), &response.json()["model"]),
                (200, &expected.into())
            );
        }
        let request = post("/invocations", body("m")).with("x-amzn-sagemaker-adapter-identifier", "sql");
        assert_eq!(send(router.addr, request).await.json()["model"], expected);
        let unknown = send(router.addr, post("/v1/completions", body("m:other"))).await;
        assert_eq!(unknown.error_code(), "model_not_found");
    }
}

#[tokio::test]
async fn usage_event_of_an_engine_that_always_sends_it_is_relayed() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    let usage_events = async || {
        let response = send(router.addr, post("/v1/completions", STREAM)).await;
        response.body.matches(r#""choices":[],"#).count()
    };
    assert_eq!(usage_events().await, 0, "the client didn't request it");
    engine.state.lock().forces_usage = true;
    assert_eq!(usage_events().await, 1);
}

#[tokio::test]
async fn requests_for_prompt_probabilities_say_nothing_about_the_cache() {
    let cluster = TestCluster::start(2).await;
    let prompt = tokens(1, 3_250);
    cluster.index.store(&cluster.workers[0], &prompt, "");
    let router = cluster.router().await;
    let body = serde_json::json!({"model": "m", "prompt": prompt, "prompt_logprobs": 0}).to_string();
    for _ in 0..12 {
        ok(router.addr, post("/v1/completions", body.clone())).await;
    }
    let explained = explain(&router, token_body(&prompt)).await;
    assert_eq!(explained["chosen"], cluster.engines[0].source(0));
    assert!(
        explained["candidates"][0]["new_tokens"].as_u64() < Some(100),
        "{explained}"
    );
}
