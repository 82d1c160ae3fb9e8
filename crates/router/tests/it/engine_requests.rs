//! Compares the bodies and headers that engines get with golden files, by family and endpoint.

use std::fmt::Write;

use cairn_index::{Packed, Role};
use cairn_router::TenantConfig;
use cairn_testkit::engine::{Engine, Seen};
use cairn_testkit::http::{With, post, send};
use cairn_testkit::index::Index;
use cairn_testkit::{eventually, golden};
use serde_json::{Value, json};

use super::cluster::{TestCluster, status_when, workers};

/// Stands for a prompt that is long enough to be split.
const PROMPT: &str = "PROMPT";
/// Headers and members whose values differ between runs.
const RANDOM: [&str; 7] = [
    "host",
    "content-length",
    "traceparent",
    "x-request-id",
    "x-override-bootstrap-room",
    "bootstrap_room",
    "request_id",
];

/// The path and the body of each request.
fn requests() -> [(&'static str, Value); 9] {
    let messages = json!([{"role": "user", "content": PROMPT}]);
    [
        (
            "/v1/chat/completions",
            json!({"messages": messages, "stream": true, "rid": "own"}),
        ),
        (
            "/v1/chat/completions",
            json!({"model": "adapter", "messages": messages}),
        ),
        (
            "/v1/completions",
            json!({"prompt": PROMPT, "max_tokens": 9, "priority": 3, "cache_salt": "own"}),
        ),
        ("/v1/responses", json!({"input": PROMPT, "max_output_tokens": 9})),
        ("/v1/messages", json!({"messages": messages, "max_tokens": 9})),
        (
            "/generate",
            json!({"text": PROMPT, "sampling_params": {"max_new_tokens": 9}}),
        ),
        (
            "/inference/v1/generate",
            json!({"token_ids": [1, 2], "sampling_params": {}, "user": PROMPT}),
        ),
        ("/v1/embeddings", json!({"input": PROMPT})),
        ("/v1/rerank", json!({"query": PROMPT, "documents": ["a"]})),
    ]
}

/// An engine for each role. Each has registered the second of two ranks.
async fn cluster(kind: &str, roles: &[Role]) -> TestCluster {
    let (index, mut engines, mut workers) = (Index::start().await, Vec::new(), Vec::new());
    for role in roles {
        // The prefill engine's family determines the protocol. SGLang's decode engines serve no whole request, so the router always splits.
        let kind = if *role == Role::Decode { "sglang" } else { kind };
        let engine = Engine::start("m").await;
        {
            let mut state = engine.state.lock();
            state.sglang = kind.starts_with("sglang");
            state.owner = kind.contains("openai-compatible").then_some("library");
            state.models.push(("adapter".into(), Some("m".into())));
        }
        let bootstrap = (kind == "sglang" && *role == Role::Prefill).then_some("127.0.0.1:8765");
        workers.push(index.register_as(&engine.url(), *role, 1, 2, |worker| {
            worker.description = Packed::parse(kind, bootstrap.map(str::to_owned));
            worker.adapters = vec!["adapter".into()];
        }));
        engines.push(engine);
    }
    TestCluster {
        index,
        engines,
        workers,
    }
}

fn show(seen: &Seen, prompt: &str) -> String {
    let headers = seen
        .headers
        .iter()
        .map(|(name, value)| match RANDOM.contains(&name.as_str()) {
            true => name.to_string(),
            false => format!("{name}={}", value.to_str().unwrap()),
        });
    let mut headers: Vec<_> = headers.collect();
    headers.sort();
    let (mut body, members) = (seen.body.replace(prompt, PROMPT), seen.json());
    for value in RANDOM.iter().filter_map(|name| members.get(name)) {
        body = body.replace(&value.to_string(), "RANDOM");
    }
    if let Some(at) = body.find("-run") {
        body.replace_range(at + "-run".len()..at + "-run".len() + 16, "RANDOM");
    }
    format!("{} {}\n    {body}", seen.target, headers.join(" "))
}

/// What the engines get from a router with default settings, or from one with a tenant, a class and continued streams.
async fn transcript(kind: &str, roles: &[Role], has_tenant: bool) -> String {
    let (cluster, dir) = (cluster(kind, roles).await, tempfile::tempdir().unwrap());
    let mut config = cluster.config();
    if has_tenant {
        let key_file = dir.path().join("key");
        std::fs::write(&key_file, "'the-key-of-the-tenant'").unwrap();
        config.queue.classes.insert("urgent".into(), 5);
        config.queue.engine_priorities = true;
        config.continue_streams = true;
        config.tenant = vec![TenantConfig {
            class: "urgent".into(),
            ..TenantConfig::new("a", key_file)
        }];
    }
    let router = super::router(config).await;
    let is_healthy = |worker: &&Value| worker["health"] == "healthy";
    status_when(&router, |status| {
        workers(status).filter(is_healthy).count() == roles.len()
            && status["pools"][0]["tokenizer"].to_string().contains("built in")
    })
    .await;
    let authorization = if has_tenant {
        "Bearer the-key-of-the-tenant"
    } else {
        "Bearer key"
    };
    let mut text = String::new();
    for (number, (path, mut body)) in requests().into_iter().enumerate() {
        if body["model"].is_null() {
            body["model"] = "m".into();
        }
        let prompt = format!("case {number} {}", "the ".repeat(3_000));
        let request = post(path, body.to_string().replace(PROMPT, &prompt))
            .with("authorization", authorization)
            .with("x-vllm-priority", "1")
            .with("x-override-priority", "2");
        let status = send(router.addr, request).await.status;
        writeln!(text, "{kind}, tenant {has_tenant}, {path}: {status}").unwrap();
        for (engine, role) in cluster.engines.iter().zip(roles) {
            let own = || Vec::from_iter(engine.seen().into_iter().filter(|seen| seen.body.contains(&prompt)));
            if kind == "sglang" && status.is_success() {
                // A decode engine's response doesn't wait for a prefill whose room is in the headers.
                eventually("the engine's request", async || !own().is_empty()).await;
            }
            for seen in own() {
                writeln!(text, "  {role:?}: {}", show(&seen, &prompt)).unwrap();
            }
        }
    }
    text
}

async fn check(name: &str, kinds: &[&str], roles: &[Role]) {
    let mut text = String::new();
    for kind in kinds {
        for has_tenant in [false, true] {
            text += &transcript(kind, roles, has_tenant).await;
        }
    }
    golden(format!("tests/golden/{name}.txt"), text);
}

#[tokio::test]
async fn whole_requests_are_golden() {
    let kinds = [
        "vllm",
        "vllm; salt=00000000000000ab",
        "sglang",
        "vllm; openai-compatible",
        "later",
    ];
    check("whole_requests", &kinds, &[Role::Both]).await;
}

#[tokio::test]
async fn split_requests_are_golden() {
    check("split_requests", &["vllm", "sglang"], &[Role::Prefill, Role::Decode]).await;
}
