//! API keys of tenants and engines, also when the keys change while the router runs.

use cairn_router::{Config, TenantConfig};
use cairn_testkit::engine::Engine;
use cairn_testkit::eventually;
use cairn_testkit::http::{With, post, scrape, send};

use super::faults::WHOLE;
use super::{config, router};

const OLD_KEY: &str = "old-key-0123456789abcdef0123456789";
const NEW_KEY: &str = "new-key-0123456789abcdef0123456789";

#[tokio::test]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn changed_keys_are_used_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (tenant_file, engine_file) = (dir.path().join("tenant"), dir.path().join("engine"));
    std::fs::write(&tenant_file, OLD_KEY).unwrap();
    std::fs::write(&engine_file, "old-engine-key\n").unwrap();
    let engine = Engine::start("m").await;
    let accept = |key: &str| engine.state.lock().api_key = Some(key.into());
    accept("old-engine-key");
    let router = router(Config {
        tenant: vec![TenantConfig::new("a", tenant_file.clone())],
        engine_api_key_file: engine_file.display().to_string(),
        ..config(&[&engine])
    })
    .await;
    let status = async |key: &str| {
        let request = post("/v1/completions", WHOLE).with("authorization", &format!("Bearer {key}"));
        send(router.addr, request).await.status
    };
    let refused = async |expected: f64| {
        let noticed = async || scrape(router.ops_addr.unwrap(), "cairn_credentials_refused").await == expected;
        eventually("the change to be noticed", noticed).await;
    };
    assert_eq!(status(OLD_KEY).await, 200);

    accept("new-engine-key");
    std::fs::write(&engine_file, "new-engine-key\n").unwrap();
    std::fs::write(&tenant_file, NEW_KEY).unwrap();
    eventually("the new keys", async || status(NEW_KEY).await == 200).await;
    assert_eq!(status(OLD_KEY).await, 401);

    // A tenant's empty file has no key. Without the engines' file, the router goes on sending the last key.
    std::fs::write(&tenant_file, "").unwrap();
    refused(1.0).await;
    assert_eq!(status(NEW_KEY).await, 401);
    std::fs::write(&tenant_file, NEW_KEY).unwrap();
    refused(0.0).await;
    std::fs::remove_file(&engine_file).unwrap();
    refused(1.0).await;
    assert_eq!(status(NEW_KEY).await, 200);
}

#[tokio::test]
async fn tenants_are_separated_on_every_path() {
    let dir = tempfile::tempdir().unwrap();
    let tenant = |name: &str| {
        let api_key_file = dir.path().join(name);
        std::fs::write(&api_key_file, format!("'key-of-the-tenant-{name}'")).unwrap();
        TenantConfig::new(name, api_key_file)
    };
    let engine = Engine::start("m").await;
    let router = router(Config {
        tenant: vec![tenant("a"), tenant("b")],
        ..config(&[&engine])
    })
    .await;
    let salt = async |path: &str, name: &'static str, value: &str, salt: &str| {
        let body = serde_json::json!({"model": "m", "max_tokens": 1, "messages": [{"role": "user", "content": "hi"}],
            "cache_salt": salt});
        let request = post(path, body.to_string()).with(name, value);
        assert_eq!(send(router.addr, request).await.status, 200, "{path}");
        let seen = engine.seen().pop().unwrap();
        let keys = ["authorization", "x-api-key"];
        assert!(
            keys.iter().all(|key| !seen.headers.contains_key(*key)),
            "the key is the tenant's"
        );
        let body = seen.json();
        body["cache_salt"].as_str().unwrap().to_owned()
    };
    for path in ["/v1/messages", "/v1/chat/completions/batch"] {
        let a = salt(path, "authorization", "Bearer key-of-the-tenant-a", "s").await;
        // Anthropic's clients send the key in this header.
        assert_eq!(salt(path, "x-api-key", "key-of-the-tenant-a", "s").await, a);
        assert_ne!(salt(path, "x-api-key", "key-of-the-tenant-b", "s").await, a);
        assert_ne!(salt(path, "x-api-key", "key-of-the-tenant-a", "t").await, a);
    }
}
