//! A Cairn role as a child process: this program starts itself as `cairn ROLE --config FILE`.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};

/// Longest wait for a role's ready line; an index node may have to load a large snapshot first.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Lines of a log file that [`log_tail`] shows.
const LOG_TAIL_LINES: usize = 15;

/// How to start a role, once or again after a crash.
#[derive(Clone, Debug)]
pub struct RoleSpec {
    /// Name in messages and file names, such as `index-1`.
    pub name: String,
    /// Subcommand: `index`, `agent`, `router`, `tier` or `engine`.
    pub role: &'static str,
    /// Configuration file.
    pub config: PathBuf,
    /// File that standard error is appended to.
    pub log: PathBuf,
}

impl RoleSpec {
    /// Writes `config` to `DIR/NAME.toml`; the log goes to `DIR/NAME.log`.
    ///
    /// # Errors
    /// If the configuration can't be written.
    pub fn write(dir: &Path, name: &str, role: &'static str, config: &str) -> anyhow::Result<Self> {
        let path = dir.join(format!("{name}.toml"));
        std::fs::write(&path, config).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(Self {
            name: name.to_owned(),
            role,
            config: path,
            log: dir.join(format!("{name}.log")),
        })
    }
}

/// A running role. The process is killed when this is dropped.
pub struct RoleProcess {
    /// How the role was started.
    pub spec: RoleSpec,
    /// The JSON line that the role printed once ready.
    pub ready: Value,
    process: Child,
    // The role exits when this pipe closes, and so can't outlive this process.
    stdin: Option<ChildStdin>,
}

impl RoleProcess {
    /// Starts a role and waits for the ready line.
    ///
    /// # Errors
    /// If the role exits or isn't ready in time; the error contains the end of the log.
    pub async fn start(spec: RoleSpec) -> anyhow::Result<Self> {
        let binary = std::env::current_exe().context("cannot find this program's own file")?;
        Self::start_from(&binary, spec).await
    }

    /// Like [`RoleProcess::start`], with another build of Cairn.
    ///
    /// # Errors
    /// The same.
    pub async fn start_from(binary: &Path, spec: RoleSpec) -> anyhow::Result<Self> {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(&spec.log)
            .with_context(|| format!("cannot open the log file {}", spec.log.display()))?;
        let mut process = Command::new(binary)
            .arg(spec.role)
            .arg("--config")
            .arg(&spec.config)
            .args(["--json", "--end-with-stdin"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .kill_on_drop(true)
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot start {}", spec.name))?;
        let stdin = process.stdin.take();
        let stdout = process.stdout.take().context("the role's standard output is piped")?;
        let mut lines = BufReader::new(stdout).lines();
        let line = match tokio::time::timeout(READY_TIMEOUT, lines.next_line()).await {
            Ok(Ok(Some(line))) => line,
            Ok(Ok(None)) => bail!("{} exited before it was ready:\n{}", spec.name, log_tail(&spec.log)),
            Ok(Err(error)) => return Err(error).with_context(|| format!("cannot read the output of {}", spec.name)),
            Err(_) => bail!(
                "{} was not ready within {READY_TIMEOUT:?}:\n{}",
                spec.name,
                log_tail(&spec.log)
            ),
        };
        let ready = serde_json::from_str(&line)
            .with_context(|| format!("{} printed `{line}` instead of its ready line", spec.name))?;
        Ok(Self {
            spec,
            ready,
            process,
            stdin,
        })
    }

    /// Process id, while the role runs.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.process.id()
    }

    /// Waits until the process exits by itself; returns the exit status as text.
    pub async fn exited(&mut self) -> String {
        match self.process.wait().await {
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        }
    }

    /// Requests a graceful exit, and kills the process after `grace`. Returns whether the exit was graceful.
    pub async fn stop(mut self, grace: Duration) -> bool {
        drop(self.stdin.take());
        if tokio::time::timeout(grace, self.process.wait()).await.is_ok() {
            return true;
        }
        // Fails if the process exits between the timeout and the kill.
        let _ = self.process.kill().await;
        false
    }
}

/// The last lines of a log file, indented, and the file's path.
#[must_use]
pub fn log_tail(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    let from = lines.len().saturating_sub(LOG_TAIL_LINES);
    let shown: Vec<String> = lines[from..].iter().map(|l| format!("    {l}")).collect();
    format!("{}\n  (full log: {})", shown.join("\n"), log.display())
}
