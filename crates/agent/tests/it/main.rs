//! Tests of a whole agent between fake engines on real sockets and a fake index node with the real state machine.

#![allow(clippy::unwrap_used, clippy::print_stderr, missing_docs)]

mod addresses;
mod captured_frames;
mod engines;
mod fake_engine;
mod fake_index;
mod fake_kubernetes;
mod hostile;
mod index;
mod kubernetes;
mod parsers;
mod payload;
mod real;
mod redis;
mod restarts;
mod rig;
mod security;
mod stores;
mod stream;
mod traces;
mod wire_frames;
use cairn_testkit::watch;

use std::path::Path;
use std::time::Duration;

use cairn_agent::{Config, EngineConfig, Running};

use fake_engine::{FakeEngine, Options};
use fake_index::FakeIndex;

/// Time limit for every condition. It is long because test machines can be busy.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until `done` returns `true`. `what` names the condition in the failure message.
pub async fn until(what: &str, mut done: impl FnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while !done() {
        assert!(
            tokio::time::Instant::now() < deadline,
            "timed out after {TIMEOUT:?} while waiting for: {what}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// A configuration with short intervals.
pub fn config(index: &FakeIndex, engines: Vec<EngineConfig>, dir: &Path) -> Config {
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

/// Starts an agent and waits until it is ready.
pub async fn agent(index: &FakeIndex, engine: &FakeEngine, dir: &Path) -> Running {
    let running = cairn_agent::start(config(index, vec![EngineConfig::at(&engine.url())], dir))
        .await
        .unwrap();
    until("the agent to be ready", || {
        running.ready().is_ok() && !running.sources().is_empty()
    })
    .await;
    running
}

/// An engine that has stored the blocks of [`tokens`]`(1, blocks)`, the index that knows them, and the agent between them with its
/// directory.
pub async fn followed(options: Options, blocks: u32) -> (FakeIndex, FakeEngine, tempfile::TempDir, Running) {
    let index = FakeIndex::start().await;
    let mut engine = FakeEngine::start(options).await;
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(&index, &engine, dir.path()).await;
    let source = engine.source(0);
    // Without a replay socket, earlier messages would be lost.
    until("the event connection", || agent.sources()[&source].connected).await;
    let stored = engine.stored(&hashes(1, blocks.into()), None, &tokens(1, blocks));
    engine.publish(0, vec![stored]).await;
    until("the engine's blocks", || gpu(&index, &source) == u64::from(blocks)).await;
    (index, engine, dir, agent)
}

/// Tokens of a prompt with this many blocks. Prompts with different `salt` have no common block.
pub fn tokens(salt: u32, blocks: u32) -> Vec<u32> {
    (0..blocks * 16).map(|i| salt * 1_000_003 + i).collect()
}

/// The engine's hashes for that many blocks.
pub fn hashes(salt: u64, blocks: u64) -> Vec<u64> {
    (0..blocks).map(|i| (salt << 32) + i + 1).collect()
}

/// Number of GPU blocks of a source in the index.
pub fn gpu(index: &FakeIndex, source: &str) -> u64 {
    index.world.lock().blocks(source).first().copied().unwrap_or(0)
}

pub fn exact(index: &FakeIndex, source: &str) -> bool {
    index.world.lock().sync_state(source) == Some(cairn_index::SyncState::Exact)
}
