//! TLS and the cluster token on the connection to the index.

use cairn_agent::EngineConfig;
use cairn_net::security::Security;
use cairn_testkit::engine::{Engine, Options};
use cairn_testkit::index::Index;
use cairn_testkit::tls::Authority;
use cairn_testkit::{eventually, write_file};

use crate::{config, gpu};

/// Creates a cluster token and a certificate.
fn files(dir: &std::path::Path) -> Security {
    let tls = Authority::default().certify(dir, &["127.0.0.1", "localhost"]);
    let token = write_file(dir, "token", "0123456789abcdef0123456789abcdef");
    toml::from_str(&format!("{tls}cluster_token_file = {token:?}")).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_requires_tls_and_the_cluster_token() {
    let secrets = tempfile::tempdir().unwrap();
    let security = files(secrets.path());
    let index = Index::start_with(security.load().unwrap()).await;
    let mut engine = Engine::with_events(Options::default()).await;
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut good = config(&index, vec![EngineConfig::at(&engine.url())], dir.path());
    good.security = security.clone();
    let running = cairn_agent::start(good).await.unwrap();
    eventually("ready", async || {
        running.ready().is_ok() && !running.sources().is_empty()
    })
    .await;
    let source = engine.source(0);
    engine.store(0, 1, 2).await;
    eventually("two blocks", async || gpu(&index, &source) == 2).await;
    eventually("load", async || index.world.lock().loads.contains_key(&source)).await;
    running.stop().await;

    let mut wrong = config(&index, vec![EngineConfig::at(&engine.url())], other.path());
    std::fs::write(other.path().join("wrong"), "f0ffffffffffffffffffffffffffffff").unwrap();
    wrong.security = Security {
        cluster_token_file: Some(other.path().join("wrong")),
        ..security
    };
    let before = index.world.lock().registrations.len();
    let rejected = cairn_agent::start(wrong).await.unwrap();
    eventually("the engine to be discovered", async || !rejected.sources().is_empty()).await;
    engine.polled("/metrics", 20).await;
    assert!(rejected.ready().is_err());
    assert_eq!(index.world.lock().registrations.len(), before);
}
