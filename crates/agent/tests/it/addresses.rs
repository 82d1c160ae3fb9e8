//! The URLs under which engines are registered.

use cairn_agent::{Config, EngineConfig};
use cairn_testkit::engine::{Engine, Options};
use cairn_testkit::eventually;
use cairn_testkit::index::Index;

use crate::{config, exact, followed, gpu};

/// The configuration of an agent on the host with this address, whose engine is configured with a loopback address.
fn on_host(address: &str, index: &Index, engine: &Engine, dir: &std::path::Path) -> Config {
    let mut config = config(index, vec![EngineConfig::at(&engine.url())], dir);
    config.agent.advertise = address.to_owned();
    config
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engines_with_the_same_loopback_address_on_two_hosts_are_two_workers() {
    let index = Index::start().await;
    let engine = Engine::with_events(Options::default()).await;
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let mut agents = Vec::new();
    for (address, dir) in ["127.0.0.2", "127.0.0.3"].into_iter().zip(&dirs) {
        let config = on_host(address, &index, &engine, dir.path());
        agents.push(cairn_agent::start(config).await.unwrap());
    }
    eventually("both agents to be ready", async || {
        agents
            .iter()
            .all(|agent| agent.ready().is_ok() && !agent.sources().is_empty())
    })
    .await;
    let port = engine.addr.port();
    let expected = [format!("http://127.0.0.2:{port}"), format!("http://127.0.0.3:{port}")];
    let urls: Vec<_> = index.workers().into_iter().map(|worker| worker.engine_url).collect();
    assert_eq!(urls, expected);
    assert_eq!(
        agents[0].engines()[&engine.url()].advertised.as_deref(),
        Some(expected[0].as_str())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn engine_at_a_new_address_keeps_its_blocks_and_stays_one_worker() {
    // Without a replay, only the checkpoint has the blocks. The first agent registers the loopback address, as earlier releases
    // always do.
    let (index, engine, dir, first) = followed(Options::without_replay(), 5).await;
    let old = engine.source(0);
    eventually("acknowledged", async || first.sources()[&old].unacked == 0).await;
    first.stop().await;
    let _second = cairn_agent::start(on_host("127.0.0.2", &index, &engine, dir.path()))
        .await
        .unwrap();
    let new = format!("http://127.0.0.2:{}#0", engine.addr.port());
    eventually("five blocks at the new address", async || gpu(&index, &new) == 5).await;
    eventually("one worker", async || {
        let world = index.world.lock();
        world.state.registry().workers.len() == 1 && world.source(&old).is_none()
    })
    .await;
    eventually("exact", async || exact(&index, &new)).await;
}
