//! Runs an index node in a process of its own, which is another run of the test binary.

use std::path::Path;
use std::process::{Child, Command, Stdio};

use cairn_index_node::{Config, start};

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
    Command::new(std::env::current_exe()?)
        .args(["--exact", "process::node_process", "--nocapture", "--test-threads=1"])
        .env(VARIABLE, path)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
}

/// The body of the node process. Does nothing in a normal test run.
#[test]
fn node_process() {
    let Ok(path) = std::env::var(VARIABLE) else { return };
    let config: Config = toml::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let mut node = match start(config).await {
            Ok(node) => node,
            Err(error) => {
                eprintln!("START FAILED: {error}");
                std::process::exit(3);
            }
        };
        let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()).unwrap();
        let ended = tokio::select! {
            ended = node.wait() => ended.unwrap_err(),
            _ = terminate.recv() => {
                node.stop().await;
                std::process::exit(0);
            }
        };
        eprintln!("NODE ENDED: {ended}");
        std::process::exit(4);
    });
}
