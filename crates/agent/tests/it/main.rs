//! Tests of a whole agent between fake engines on real sockets and a fake index node with the real state machine.

#![allow(clippy::unwrap_used, clippy::print_stderr, missing_docs)]

mod addresses;
mod captured_frames;
mod engines;
mod fake_kubernetes;
mod file_names;
mod hostile;
mod index;
mod kubernetes;
mod leaving_pods;
mod module_graph;
mod parsers;
mod redis;
mod restarts;
mod rig;
mod security;
mod stores;
mod stream;
mod traces;
mod wire_frames;

use std::path::Path;

use cairn_agent::{Config, EngineConfig, EventsAt, EventsConfig, Running};
use cairn_testkit::engine::{Engine, Options};
use cairn_testkit::eventually;
use cairn_testkit::index::Index;

/// A configuration with short intervals.
pub fn config(index: &Index, engines: Vec<EngineConfig>, dir: &Path) -> Config {
    let mut config = Config {
        data_dir: dir.to_owned(),
        index: vec![index.url()],
        engines,
        ..Config::default()
    };
    config.agent.host = "test-host".into();
    config.poll.load_interval_ms = 50;
    config.poll.discovery_interval_ms = 300;
    config.poll.audit_interval_ms = 200;
    config.poll.checkpoint_interval_ms = 100;
    config
}

/// The configuration of an engine whose event socket isn't discovered.
pub fn events_at(engine: &Engine, endpoint: String) -> EngineConfig {
    engine.state.lock().missing.push("/kv_event_sources");
    let mut config = EngineConfig::at(&engine.url());
    config.events = EventsConfig::At(EventsAt {
        endpoint,
        replay_endpoint: None,
        topic: String::new(),
        bind: false,
        allow_remote: false,
    });
    config
}

pub async fn agent_for(index: &Index, engine: EngineConfig, dir: &Path) -> Running {
    cairn_agent::start(config(index, vec![engine], dir)).await.unwrap()
}

/// Starts an agent and waits for readiness.
pub async fn agent(index: &Index, engine: &Engine, dir: &Path) -> Running {
    let running = agent_for(index, EngineConfig::at(&engine.url()), dir).await;
    eventually("the agent to be ready", async || {
        running.ready().is_ok() && !running.sources().is_empty()
    })
    .await;
    running
}

/// An index, an engine, and an agent with a data directory.
pub async fn started(options: Options) -> (Index, Engine, tempfile::TempDir, Running) {
    let (index, engine) = (Index::start().await, Engine::with_events(options).await);
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(&index, &engine, dir.path()).await;
    (index, engine, dir, agent)
}

/// Like [`started`], and the index knows that the engine has stored `tokens(1, blocks)`.
pub async fn followed(options: Options, blocks: u32) -> (Index, Engine, tempfile::TempDir, Running) {
    let (index, mut engine, dir, agent) = started(options).await;
    let source = engine.source(0);
    // Without a replay socket, earlier messages would be lost.
    eventually("the event connection", async || agent.sources()[&source].connected).await;
    engine.store(0, 1, blocks).await;
    eventually("the blocks", async || gpu(&index, &source) == u64::from(blocks)).await;
    (index, engine, dir, agent)
}

/// Number of leading tokens that the index lists on the GPU of a source.
pub fn cached(index: &Index, source: &str, tokens: &[u32]) -> u32 {
    index.overlap("tiny", source, tokens).gpu
}

/// Number of GPU blocks of a source in the index.
pub fn gpu(index: &Index, source: &str) -> u64 {
    index.world.lock().blocks(source).first().copied().unwrap_or(0)
}

pub fn exact(index: &Index, source: &str) -> bool {
    index.world.lock().sync_state(source) == Some(cairn_index::SyncState::Exact)
}
