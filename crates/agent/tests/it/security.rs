//! TLS and the cluster token on the connection to the index.

use cairn_agent::EngineConfig;
use cairn_net::security::Security;

use crate::fake_engine::{FakeEngine, Options};
use crate::fake_index::FakeIndex;
use crate::{config, gpu, hashes, tokens, until};

/// Creates a cluster token, and a certificate that is its own CA.
fn files(dir: &std::path::Path) -> Security {
    let authority = rcgen::generate_simple_self_signed(vec!["127.0.0.1".into(), "localhost".into()]).unwrap();
    let write = |name: &str, text: &str| {
        let path = dir.join(name);
        std::fs::write(&path, text).unwrap();
        Some(path)
    };
    Security {
        cluster_token_file: write("token", "0123456789abcdef0123456789abcdef"),
        tls_cert_file: write("cert.pem", &authority.cert.pem()),
        tls_key_file: write("key.pem", &authority.signing_key.serialize_pem()),
        tls_ca_file: write("ca.pem", &authority.cert.pem()),
        ..Security::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_requires_tls_and_the_cluster_token() {
    let secrets = tempfile::tempdir().unwrap();
    let security = files(secrets.path());
    let index = FakeIndex::start_secured(&security).await;
    let mut engine = FakeEngine::start(Options::default()).await;
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut good = config(&index, vec![EngineConfig::at(&engine.url())], dir.path());
    good.security = security.clone();
    let running = cairn_agent::start(good).await.unwrap();
    until("ready", || running.ready().is_ok() && !running.sources().is_empty()).await;
    let source = engine.source(0);
    engine
        .publish(0, vec![engine.stored(&hashes(1, 2), None, &tokens(1, 2))])
        .await;
    until("two blocks", || gpu(&index, &source) == 2).await;
    until("load", || index.world.lock().loads.contains_key(&source)).await;
    running.stop().await;

    let mut wrong = config(&index, vec![EngineConfig::at(&engine.url())], other.path());
    std::fs::write(other.path().join("wrong"), "ffffffffffffffffffffffffffffffff").unwrap();
    wrong.security = Security {
        cluster_token_file: Some(other.path().join("wrong")),
        ..security
    };
    let before = index.world.lock().registrations.len();
    let rejected = cairn_agent::start(wrong).await.unwrap();
    until("the engine to be discovered", || !rejected.sources().is_empty()).await;
    until("several polls of the engine", || {
        engine.http_state.lock().requests.len() > 60
    })
    .await;
    assert!(rejected.ready().is_err());
    assert_eq!(index.world.lock().registrations.len(), before);
}
