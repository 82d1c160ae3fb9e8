//! Runs an index node in a process of its own, which is another run of the test binary.

use std::path::Path;
use std::process::{Child, Stdio};

use cairn_index_node::{Config, start};
use cairn_testkit::fixture;

/// Environment variable with the path of the configuration.
const VARIABLE: &str = "CAIRN_TEST_NODE_CONFIG";

/// Starts a node and writes its configuration to `path`.
pub fn spawn(config: &Config, path: &Path) -> std::io::Result<Child> {
    let text = toml::to_string(config).map_err(std::io::Error::other)?;
    std::fs::write(path, text)?;
    spawn_at(path)
}

/// Starts a node with the configuration at `path`.
pub fn spawn_at(path: &Path) -> std::io::Result<Child> {
    cairn_testkit::child_process(module_path!())
        .env(VARIABLE, path)
        .stdout(Stdio::null())
        .spawn()
}

/// The body of the node process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "other tests start it"]
async fn child_process() {
    let config: Config = toml::from_str(&std::fs::read_to_string(fixture(VARIABLE)).unwrap()).unwrap();
    let mut node = start(config).await.unwrap();
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()).unwrap();
    tokio::select! {
        ended = node.wait() => panic!("the node ended: {ended:?}"),
        _ = terminate.recv() => node.stop().await,
    }
}
