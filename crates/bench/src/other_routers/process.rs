//! The process of another router or of a relay.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, anyhow};
use cairn_cli::role_process::log_tail;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::free_port;
use crate::router::wait_until_serving;

/// Longest wait for the first response.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// A process that serves requests, killed on drop.
pub struct RouterProcess {
    /// Base URL.
    pub url: String,
    /// Process id.
    pub pid: u32,
    _process: Child,
    _dir: TempDir,
}

impl RouterProcess {
    /// Runs `command` with a free `--port`, and waits until the process serves requests. The log is in `dir`, which is
    /// kept after a failed start.
    pub async fn start(name: &str, command: Command, dir: TempDir) -> anyhow::Result<Self> {
        let serves = async |url: &str| wait_until_serving(url, START_TIMEOUT).await;
        Self::start_until(name, command, dir, serves).await
    }

    /// Like [`Self::start`], for engines with another model. `serves` waits until the URL serves requests.
    pub async fn start_until(
        name: &str,
        mut command: Command,
        dir: TempDir,
        serves: impl AsyncFnOnce(&str) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let (port, path) = (free_port()?, dir.path().join("router.log"));
        let log = std::fs::File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
        command.args(["--port", &port.to_string()]).kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let mut process = command.spawn().with_context(|| format!("cannot start {name}"))?;
        let pid = process.id().with_context(|| format!("{name} exited immediately"))?;
        let url = format!("http://127.0.0.1:{port}");
        let serving = tokio::select! {
            serving = serves(&url) => serving,
            status = process.wait() => Err(anyhow!("it ended with {}", status?)),
        };
        if let Err(error) = serving {
            let _ = dir.keep();
            return Err(error.context(format!("{name} is not serving requests:\n{}", log_tail(&path))));
        }
        Ok(Self {
            url,
            pid,
            _process: process,
            _dir: dir,
        })
    }
}
