//! Envoy before a router's endpoint picker, with the configuration that users get.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, anyhow};
use tokio::process::{Child, Command};

use crate::free_port;

const CONFIG: &str = include_str!("../../../../deploy/envoy/envoy.yaml");
/// Time between two attempts to connect.
const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(100);

/// A running Envoy. It is killed when this is dropped.
pub struct Envoy {
    /// Base URL for clients.
    pub url: String,
    _process: Child,
}

impl Envoy {
    /// Starts the program `envoy`, and waits until the picker at `picker_port` answers through it.
    pub async fn start(dir: &Path, picker_port: u16, timeout: std::time::Duration) -> anyhow::Result<Self> {
        let port = free_port()?;
        let (path, log) = (
            dir.join(format!("envoy-{port}.yaml")),
            dir.join(format!("envoy-{port}.log")),
        );
        std::fs::write(&path, config(port, picker_port)).with_context(|| format!("cannot write {}", path.display()))?;
        let errors = std::fs::File::create(&log).with_context(|| format!("cannot write {}", log.display()))?;
        let mut command = Command::new("envoy");
        command
            .args([
                "--concurrency",
                "1",
                "--disable-hot-restart",
                "--log-level",
                "warn",
                "-c",
            ])
            .arg(path);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(errors)
            .kill_on_drop(true);
        let mut process = command
            .spawn()
            .context("cannot start envoy; install it, and put it into PATH")?;
        let url = format!("http://127.0.0.1:{port}");
        let serving = tokio::time::timeout(timeout, async {
            while cairn_cli::http::get_json(&format!("{url}/v1/models")).await.is_err() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        let serves = tokio::select! {
            serving = serving => serving.is_ok(),
            _ = process.wait() => false,
        };
        let envoy = serves.then_some(Self { url, _process: process });
        envoy.ok_or_else(|| anyhow!("envoy doesn't serve:\n{}", cairn_cli::role_process::log_tail(&log)))
    }
}

fn config(port: u16, picker_port: u16) -> String {
    CONFIG
        .replace("port_value: 9002}", &format!("port_value:  {picker_port}}}"))
        .replace("port_value: 10000}", &format!("port_value:  {port}}}"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn both_ports_are_replaced() {
        let config = super::config(1, 2);
        let ports = config
            .split("port_value:")
            .skip(1)
            .filter_map(|rest| rest.split('}').next());
        assert_eq!(ports.map(str::trim).collect::<Vec<_>>(), ["1", "2"]);
    }
}
