//! The console's files, and the routes that the console reads.

use cairn_index::Command;
use cairn_router::Config;
use cairn_testkit::engine::Engine;
use cairn_testkit::http::{With, get, json_when, ok, post, send};
use http::header;
use serde_json::{Value, json};

use super::cluster::{TestCluster, token_body, tokens, workers};
use super::{config, router};

const PATHS: [&str; 6] = ["traffic", "fleet", "history", "events", "prefixes", "members"];

#[tokio::test]
async fn page_needs_no_token_but_its_data_does() {
    let engine = Engine::start("m").await;
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("token");
    std::fs::write(&file, "'the-token-of-the-operators'").unwrap();
    let with_token = Config {
        operator_token_file: file.display().to_string(),
        ..config(&[&engine])
    };
    let router = router(with_token).await;
    let page = send(router.addr, get("/cairn/console")).await;
    assert_eq!(page.status, 200);
    assert_eq!(page.headers[header::CONTENT_TYPE], "text/html; charset=utf-8");
    let policy = page.headers[header::CONTENT_SECURITY_POLICY].to_str().unwrap();
    assert!(
        policy.starts_with("default-src 'none'") && !policy.contains("unsafe"),
        "{policy}"
    );
    // Every file that the page names exists, and none is elsewhere.
    let links = page
        .body
        .split(['"'])
        .filter(|text| text.contains('.') && text.contains('/') && !text.contains(' '));
    let files: Vec<String> = links.map(|link| format!("/cairn/{link}")).collect();
    assert!(files.len() >= 5, "{files:?}");
    for file in files {
        assert_eq!(send(router.addr, get(&file)).await.status, 200, "{file}");
    }
    for path in PATHS {
        let path = format!("/cairn/{path}");
        assert_eq!(send(router.addr, get(&path)).await.status, 401, "{path}");
        let request = get(&path).with("x-cairn-operator", "the-token-of-the-operators");
        assert_eq!(send(router.addr, request).await.status, 200, "{path}");
    }
    assert_eq!(send(router.addr, get("/cairn/console/../secret")).await.status, 401);
}

#[tokio::test]
async fn without_a_token_only_the_routers_own_host_gets_the_page() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    ok(router.addr, get("/cairn/console")).await;
    assert_eq!(send(router.addr, get("/cairn/console/")).await.status, 308);
    let proxied = get("/cairn/console").with("x-forwarded-for", "10.0.0.1");
    assert_eq!(send(router.addr, proxied).await.status, 401);
}

#[tokio::test]
async fn routes_describe_workers_requests_and_prefixes() {
    let cluster = TestCluster::start(2).await;
    let shared = tokens(1, 640);
    cluster.index.store(&cluster.workers[1], &shared, "");
    cluster.engines[1].state.lock().cached_tokens = 640;
    let router = cluster.router().await;
    for question in 2..8 {
        let mut prompt = shared.clone();
        prompt.extend(tokens(question, 64));
        ok(router.addr, post("/v1/completions", token_body(&prompt))).await;
    }

    let fleet = json_when(router.addr, "/cairn/fleet", |fleet| fleet["in_flight"] == 0).await;
    let name = cluster.engines[1].source(0);
    let worker = workers(&fleet).find(|row| row["worker"] == name.as_str()).unwrap();
    let expected = json!({"state": "ready", "sync_state": "exact", "role": "both", "pool": "m", "gpu_tokens": 640,
                          "gpu_capacity_tokens": 65_536, "cpu_tokens": 0});
    for (key, value) in expected.as_object().unwrap() {
        assert_eq!(&worker[key], value, "{key}: {worker}");
    }

    let is_counted = |savings: &Value| savings["accounts"][0]["requests"] == 6;
    let account = &json_when(router.addr, "/cairn/savings", is_counted).await["accounts"][0];
    assert_eq!(
        account["saved_tokens_by_tier"]["gpu"], account["saved_tokens"],
        "{account}"
    );

    let prefixes = send(router.addr, get("/cairn/prefixes")).await.json();
    let first = &prefixes["prefixes"][0];
    assert_eq!(
        (&first["tokens"], &first["worker"]),
        (&json!(640), &json!(name)),
        "{prefixes}"
    );
    assert!(first["reuses"].as_u64() >= Some(4), "{prefixes}");
    assert_eq!(
        first["key"].as_str().map(str::len),
        Some(8),
        "only a part of the key is shown"
    );

    let members = send(router.addr, get("/cairn/members")).await.json();
    assert_eq!(members["error"], Value::Null);
    assert_eq!(
        (&members["members"][0]["lag"], &members["members"][1]["lag"]),
        (&json!(0), &Value::Null)
    );

    let brief = send(router.addr, get("/cairn/decisions?summary=true&limit=2"))
        .await
        .json();
    assert_eq!(brief["decisions"].as_array().map(Vec::len), Some(2));
    let decision = &brief["decisions"][0];
    assert_eq!(
        (&decision["chosen"], &decision["tokens"], &decision["new_tokens"]),
        (&json!(name), &json!(704), &json!(64))
    );
    assert_eq!(decision["candidates"], 2);
    assert_eq!(decision.get("degraded"), Some(&Value::Null));

    let history = json_when(router.addr, "/cairn/history", |history| {
        let samples = history["samples"].as_array().unwrap();
        samples
            .iter()
            .filter_map(|sample| sample["requests"].as_u64())
            .sum::<u64>()
            == 6
    })
    .await;
    let newest = history["samples"].as_array().unwrap().last().unwrap()["at_ms"]
        .as_u64()
        .unwrap();
    let later = send(router.addr, get(&format!("/cairn/history?after={newest}")))
        .await
        .json();
    let mut later = later["samples"].as_array().unwrap().iter();
    assert!(later.all(|sample| sample["at_ms"].as_u64() > Some(newest)));
}

#[tokio::test]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn failures_drains_and_removals_become_events() {
    let cluster = TestCluster::start(3).await;
    let router = cluster.router().await;
    // The first observation of the fleet causes no event, and is complete once there is a sample.
    json_when(router.addr, "/cairn/history", |history| history["samples"] != json!([])).await;
    cluster.engines[0].kill();
    let (draining, removed) = (&cluster.workers[1], &cluster.workers[2]);
    cluster.index.commit(&Command::SetDraining {
        worker: draining.worker,
        draining: true,
    });
    cluster.index.commit(&Command::RemoveSource {
        source: removed.source,
        incarnation: removed.incarnation,
    });
    let events = json_when(router.addr, "/cairn/events", |events| {
        events["events"].as_array().map(Vec::len) >= Some(3)
    })
    .await;
    for (kind, engine) in [("failing", 0), ("drain_started", 1), ("left", 2)] {
        let named = json!([cluster.engines[engine].source(0)]);
        let found = events["events"]
            .as_array()
            .unwrap()
            .iter()
            .find(|event| event["kind"] == kind);
        assert_eq!(found.map(|event| &event["workers"]), Some(&named), "{events}");
    }
    let fleet = json_when(router.addr, "/cairn/fleet", |fleet| fleet["workers_total"] == 2).await;
    let mut states: Vec<&str> = workers(&fleet).filter_map(|row| row["state"].as_str()).collect();
    states.sort_unstable();
    assert_eq!(states, ["draining", "failing"]);
}

#[tokio::test]
async fn wrong_parameters_are_named() {
    let engine = Engine::start("m").await;
    let router = router(config(&[&engine])).await;
    for (path, code) in [
        ("/cairn/fleet?limit=3", "unknown_parameter"),
        ("/cairn/history?after=yesterday", "invalid_value"),
        ("/cairn/history?before=3", "unknown_parameter"),
        ("/cairn/prefixes?limit=0", "invalid_value"),
        ("/cairn/savings?since=24h", "unknown_parameter"),
        ("/cairn/decisions?summary=1", "invalid_value"),
    ] {
        let response = send(router.addr, get(path)).await;
        response.assert_error(400, code);
    }
}

#[tokio::test]
async fn a_thousand_workers_have_a_page_and_one_recorded_decision_a_second() {
    let engine = Engine::start("m").await;
    let mut config = config(&[&engine]);
    config.engine[0].ranks = 1_000;
    // Unlike `kv`, this policy has no shortlist.
    config.policy = "least-requests".into();
    let router = router(config).await;
    for _ in 0..20 {
        ok(router.addr, post("/v1/completions", token_body(&tokens(1, 32)))).await;
    }
    let fleet = send(router.addr, get("/cairn/fleet")).await;
    assert!(fleet.body.len() < 400_000, "{} bytes", fleet.body.len());
    assert_eq!(fleet.json()["workers"].as_array().map(Vec::len), Some(1_000));
    let decisions = send(router.addr, get("/cairn/decisions?summary=true")).await.json();
    let found = decisions["decisions"].as_array().unwrap();
    assert_eq!((found.len(), &found[0]["candidates"]), (20, &1_000.into()));
    let complete = send(router.addr, get("/cairn/decisions")).await.json();
    let complete = complete["decisions"].as_array().unwrap();
    assert!((1..20).contains(&complete.len()), "{} decisions", complete.len());
    assert!(complete.iter().all(|decision| decision["record"].is_object()));
}
