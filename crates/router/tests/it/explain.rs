//! `POST /cairn/explain`: token ids, and other policies than the live policy.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use cairn_router::{Config, PoolConfig};
use cairn_testkit::http::{get, ok, post, send};
use cairn_tokens::{ChatRequest, LoadOptions, ModelTokens};
use serde_json::{Value, json};

use super::cluster::TestCluster;

async fn explain(cluster: &TestCluster, pool: PoolConfig, body: &Value) -> Value {
    let router = cluster
        .router_with(Config {
            pool: vec![pool],
            ..cluster.config()
        })
        .await;
    let response = ok(router.addr, post("/cairn/explain?token_ids=true", body.to_string())).await;
    response.json()
}

fn ids(options: LoadOptions, body: &Value) -> Value {
    let tokens = ModelTokens::embedded_with(options).unwrap();
    let ids = match body["prompt"].as_str() {
        Some(text) => tokens.encode_prompt(text, body["add_special_tokens"] != false).unwrap(),
        None => tokens.encode_chat(&ChatRequest::from_body(body).unwrap()).unwrap().ids,
    };
    json!([ids])
}

#[tokio::test]
async fn token_ids_use_the_engines_template_and_variables() {
    let cluster = TestCluster::start(1).await;
    let chat = json!({"model": "m", "messages": [{"role": "user", "content": "What is it?"}]});
    let text = json!({"model": "m", "prompt": "What is it?"});
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("own.jinja");
    // The engines convert all line ends to `\n` when reading the file.
    std::fs::write(
        &file,
        "{{ tone }}:\r\n{% for m in messages %}<{{ m.role }}>{{ m.content }}{% endfor %}",
    )
    .unwrap();
    let kwargs = json!({"tone": "calm"}).as_object().cloned().unwrap();
    let own = PoolConfig {
        name: "m".into(),
        chat_template: file.display().to_string(),
        default_chat_template_kwargs: kwargs.clone(),
        ..PoolConfig::default()
    };
    let same = LoadOptions {
        chat_template: Some("{{ tone }}:\n{% for m in messages %}<{{ m.role }}>{{ m.content }}{% endfor %}".into()),
        default_chat_template_kwargs: kwargs,
        ..LoadOptions::default()
    };
    let plain = PoolConfig {
        name: "m".into(),
        ..PoolConfig::default()
    };
    let by_default = ids(LoadOptions::default(), &chat);
    assert_ne!(by_default, ids(same.clone(), &chat));
    assert_eq!(explain(&cluster, plain.clone(), &chat).await["token_ids"], by_default);
    assert_eq!(
        explain(&cluster, own.clone(), &chat).await["token_ids"],
        ids(same, &chat)
    );
    assert_eq!(
        explain(&cluster, own, &text).await["token_ids"],
        ids(LoadOptions::default(), &text)
    );

    let router = cluster.router().await;
    let response = send(router.addr, post("/cairn/explain", chat.to_string())).await.json();
    assert!(response.get("token_ids").is_none(), "{response}");
    let response = send(router.addr, post("/cairn/explain?token_ids=maybe", chat.to_string())).await;
    response.assert_error(400, "invalid_value");
}

#[tokio::test]
async fn endpoint_tells_whose_prompt_an_input_is() {
    let cluster = TestCluster::start(1).await;
    let router = cluster.router().await;
    let body = json!({"model": "m", "input": "What is it?"}).to_string();
    let tokens = async |query: &str| {
        let response = ok(router.addr, post(&format!("/cairn/explain{query}"), body.clone())).await;
        response.json()["tokens"].as_u64().unwrap()
    };
    // Without the parameter, the body counts as a request for embeddings, whose prompt isn't read.
    assert_eq!(tokens("").await, 0);
    assert!(tokens("?endpoint=responses").await > 0);
    let response = send(router.addr, post("/cairn/explain?endpoint=answers", body.clone())).await;
    assert_eq!(response.status, 400);
}

#[tokio::test]
async fn template_of_a_request_is_rendered_only_by_engines() {
    let cluster = TestCluster::start(1).await;
    let template = "{% set ns = namespace(s=[]) %}{% for i in range(99999) %}{% set ns.s = [ns.s] %}{% endfor %}";
    let messages = json!([{"role": "user", "content": "It is"}]);
    let chat = json!({"model": "m", "messages": messages, "chat_template": template});
    let pool = PoolConfig {
        name: "m".into(),
        trust_request_chat_template: true,
        ..PoolConfig::default()
    };

    let by_content = explain(&cluster, pool.clone(), &chat).await;
    assert_eq!(by_content["token_ids"], json!([]));
    assert_eq!(by_content["degraded"], "template");

    cluster.engines[0].state.lock().tokenize = Some(vec![7, 8, 9]);
    assert_eq!(explain(&cluster, pool, &chat).await["token_ids"], json!([[7, 8, 9]]));
}

/// The worker in `field` of the decision for each body.
async fn workers_of(bodies: &[String], field: &str, decision: impl AsyncFn(String) -> Value) -> Vec<Value> {
    let mut workers = Vec::new();
    for body in bodies {
        let decision = decision(body.clone()).await;
        assert!(decision[field].is_string(), "{field} is missing: {decision}");
        workers.push(decision[field].clone());
    }
    workers
}

/// Only policies that choose by the request alone: others also depend on load and on earlier choices, which differ
/// between routers. The tests of `cairn-routing` give every policy the same history.
#[tokio::test]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn shadow_and_explained_policy_choose_like_the_live_one() {
    let cluster = TestCluster::start(4).await;
    let with = |policy: &str, shadow_policy: &str| Config {
        policy: policy.into(),
        shadow_policy: shadow_policy.into(),
        ..cluster.config()
    };
    // Longer than a block, so that a policy without the text would use the block keys instead.
    let prompts = (0..16).map(|n| json!({"model": "m", "prompt": format!("Prompt {n}. ").repeat(50)}));
    let by_text: Vec<String> = prompts.map(|body| body.to_string()).collect();
    let sessions =
        (0..16).map(|n| json!({"model": "m", "prompt": "Go on.", "prompt_cache_key": format!("session {n}")}));
    let by_session: Vec<String> = sessions.map(|body| body.to_string()).collect();
    for (policy, bodies) in [("prefix", &by_text), ("prefix", &by_session), ("session", &by_session)] {
        let live = cluster.router_with(with(policy, "")).await;
        let other = cluster.router_with(with("kv", "")).await;
        let shadow = cluster.router_with(with("kv", policy)).await;
        let routed = async |router: SocketAddr, body| {
            ok(router, post("/v1/completions", body)).await;
            let decisions = send(router, get("/cairn/decisions?limit=1")).await.json();
            decisions["decisions"][0].clone()
        };
        let by_live = workers_of(bodies, "chosen", async |body| routed(live.addr, body).await).await;
        let by_shadow = workers_of(bodies, "shadow", async |body| routed(shadow.addr, body).await).await;
        let path = format!("/cairn/explain?policy={policy}");
        let by_explain = workers_of(bodies, "chosen", async |body| {
            send(other.addr, post(&path, body)).await.json()
        })
        .await;
        assert_eq!(by_explain, by_live, "{policy}");
        assert_eq!(by_shadow, by_live, "{policy}");
        assert!(
            by_live.iter().any(|worker| *worker != by_live[0]),
            "{policy}: {by_live:?}"
        );
    }
}

/// Prompts that differ only after the first 1,024 bytes have the same prefix for the policy that reads no further.
#[tokio::test]
async fn shadow_policy_may_be_the_live_one_with_other_options() {
    let cluster = TestCluster::start(4).await;
    let router = cluster
        .router_with(Config {
            policy: "prefix".into(),
            shadow_policy: "prefix:prefix_length=1024".into(),
            ..cluster.config()
        })
        .await;
    let begin = "The same beginning. ".repeat(60);
    let (mut live, mut shadow) = (BTreeSet::new(), BTreeSet::new());
    for n in 0..16 {
        let body = json!({"model": "m", "prompt": format!("{begin} Prompt {n}")}).to_string();
        ok(router.addr, post("/v1/completions", body)).await;
        let decisions = send(router.addr, get("/cairn/decisions?limit=1")).await.json();
        live.insert(decisions["decisions"][0]["chosen"].to_string());
        shadow.insert(decisions["decisions"][0]["shadow"].to_string());
    }
    assert!(live.len() > 1 && shadow.len() == 1, "{live:?} {shadow:?}");
}
