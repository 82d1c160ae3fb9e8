//! Paced engines: real vLLM or SGLang, whose forward pass is a sleep. `paced/launcher.py` forks the engines.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use cairn_cli::output;
use cairn_cli::role_process::log_tail;
use cairn_fleet::engine_model::{ModelConfig, Timing};
use cairn_net::http::{Client, Limits};
use clap::ValueEnum;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::Mutex;

use crate::router::MODEL;

const SCRIPTS: [(&str, &str); 8] = [
    ("absent_kernels.py", include_str!("paced/absent_kernels.py")),
    ("cache_groups.py", include_str!("paced/cache_groups.py")),
    ("launcher.py", include_str!("paced/launcher.py")),
    ("lockstep.py", include_str!("paced/lockstep.py")),
    ("pacing.py", include_str!("paced/pacing.py")),
    ("paced_sglang.py", include_str!("paced/paced_sglang.py")),
    ("paced_vllm.py", include_str!("paced/paced_vllm.py")),
    ("sglang_layers.py", include_str!("paced/sglang_layers.py")),
];
/// Longest wait for the launcher, and for an engine. The first start also compiles the engine's Python files.
const START_TIMEOUT: Duration = Duration::from_secs(900);
/// Interval between two health checks of an engine that is starting.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Limits of one such check. SGLang generates a token for each check.
const HEALTH_LIMITS: Limits = Limits {
    time: Duration::from_secs(60),
    bytes: 1 << 16,
};
/// Tokens that an engine accepts beyond the longest request. SGLang reserves a few tokens of the context.
const SPARE_TOKENS: u32 = 64;

/// An engine that can be paced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Vllm,
    Sglang,
}

impl Kind {
    /// The engine's name in a report.
    pub fn label(self) -> &'static str {
        match self {
            Self::Vllm => "paced vLLM",
            Self::Sglang => "paced SGLang",
        }
    }

    /// Checks that the engine can have the ranks, stages and drafts of `timing`.
    pub fn check(self, timing: &Timing) -> anyhow::Result<()> {
        ensure!(
            timing.stages == 1,
            "paced engines have no pipeline; remove `stages` from --timing, or leave out --paced"
        );
        let is_plain = timing.ranks == 1 && timing.drafts == 0 && timing.expert_token_s == 0.0;
        ensure!(
            is_plain || self == Self::Vllm,
            "{} can't follow a --timing with ranks, drafts or expert_token_s; use --paced vllm",
            self.label()
        );
        Ok(())
    }

    fn name(self) -> &'static str {
        match self {
            Self::Vllm => "vllm",
            Self::Sglang => "sglang",
        }
    }
}

/// An installed engine. The launcher starts with the first engines and serves all runs, because imports take most of a
/// start.
pub struct Paced {
    kind: Kind,
    installation: PathBuf,
    launcher: Mutex<Option<Launcher>>,
}

impl Paced {
    /// Finds what tests/paced/setup.sh has installed.
    pub fn find(kind: Kind) -> anyhow::Result<Self> {
        let name = kind.name();
        let variable = format!("CAIRN_{}_DIR", name.to_uppercase());
        let given = std::env::var_os(&variable).filter(|dir| !dir.is_empty());
        let default = || std::env::home_dir().unwrap_or_default().join(".cache/cairn").join(name);
        let installation = given.map_or_else(default, PathBuf::from);
        ensure!(
            installation.join("ready").exists(),
            "{name} isn't installed in {}; run tests/paced/setup.sh of Cairn's source code, or set {variable}",
            installation.display()
        );
        Ok(Self {
            kind,
            installation,
            launcher: Mutex::new(None),
        })
    }

    /// Starts engines with empty caches, and waits until all serve. `timing` is the text of the timing file.
    pub async fn start(
        &self,
        count: u32,
        model: &ModelConfig,
        timing: &str,
        dir: &Path,
    ) -> anyhow::Result<Vec<PacedEngine>> {
        let timing_file = dir.join("timing.json");
        std::fs::write(&timing_file, timing).with_context(|| format!("cannot write {}", timing_file.display()))?;
        let block_size = model.block_size;
        let max_model_len = model.max_model_len.saturating_add(SPARE_TOKENS);
        let blocks = (model.gpu_blocks - 1).max(max_model_len.div_ceil(block_size) + 1);
        let mut guard = self.launcher.lock().await;
        let launcher = match &mut *guard {
            Some(launcher) => launcher,
            none => none.insert(Launcher::start(self.kind, &self.installation)?),
        };
        let mut engines = Vec::new();
        for number in 1..=count {
            let log = dir.join(format!("engine-{number}.log"));
            let settings = json!({
                "served_name": MODEL, "timing_file": timing_file.to_string_lossy(), "log_file": log.to_string_lossy(),
                "capacity_tokens": u64::from(blocks) * u64::from(block_size), "block_size": block_size,
                "max_model_len": max_model_len, "max_num_seqs": model.max_num_seqs, "max_batched_tokens": model.max_batched_tokens,
                "arguments": model.prefill_hold.then_some("--enable-prefill-hold").as_slice(),
            });
            let forked = launcher.fork(&settings, log).await;
            engines.push(forked.with_context(|| {
                let log = log_tail(&launcher.dir.path().join("launcher.log"));
                format!("cannot start {}:\n{log}", self.kind.label())
            })?);
        }
        for engine in &engines {
            engine.wait_until_healthy().await?;
        }
        Ok(engines)
    }
}

/// A running engine, whose processes are killed on drop.
pub struct PacedEngine {
    /// Base URL.
    pub url: String,
    /// Id of the engine's first process, and of the process group.
    pid: Pid,
    log: PathBuf,
}

impl PacedEngine {
    async fn wait_until_healthy(&self) -> anyhow::Result<()> {
        let (deadline, client, url) = (Instant::now() + START_TIMEOUT, Client::plain(), &self.url);
        loop {
            let request = http::Request::get(format!("{url}/health"));
            let response = client.send(request, bytes::Bytes::new(), HEALTH_LIMITS).await;
            if response.is_ok_and(|response| response.status.is_success()) {
                return Ok(());
            }
            if self.has_exited() {
                bail!("the engine {url} exited before it was ready:\n{}", log_tail(&self.log));
            }
            if Instant::now() > deadline {
                bail!(
                    "the engine {url} is not ready after {START_TIMEOUT:?}:\n{}",
                    log_tail(&self.log)
                );
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The launcher doesn't reap engines, so an exited engine is a zombie.
    fn has_exited(&self) -> bool {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid.as_raw_nonzero()));
        status.ok().is_none_or(|status| status.contains("State:\tZ"))
    }
}

impl Drop for PacedEngine {
    fn drop(&mut self) {
        // Fails if all processes of the group have exited.
        let _ = kill_process_group(self.pid, Signal::KILL);
    }
}

/// The process that forks engines. The launcher and the engines exit when the launcher's input closes, so no engine can
/// outlive this process.
struct Launcher {
    requests: ChildStdin,
    replies: Lines<BufReader<ChildStdout>>,
    _process: Child,
    dir: TempDir,
}

impl Launcher {
    fn start(kind: Kind, installation: &Path) -> anyhow::Result<Self> {
        output::note(format!("loading {}; this can take a minute", kind.label()));
        let dir = tempfile::Builder::new().prefix("cairn-paced-").tempdir();
        let dir = dir.context("cannot create a temporary directory")?;
        let model = dir.path().join("model");
        let write = || {
            std::fs::create_dir(&model)?;
            for (name, text) in cairn_tokens::EMBEDDED_FILES {
                std::fs::write(model.join(name), text)?;
            }
            for (name, text) in SCRIPTS {
                std::fs::write(dir.path().join(name), text)?;
            }
            std::fs::File::create(dir.path().join("launcher.log"))
        };
        let log = write().with_context(|| format!("cannot write the engines' files to {}", dir.path().display()))?;
        let python = installation.join("venv/bin/python");
        let mut process = Command::new(&python)
            .arg(dir.path().join("launcher.py"))
            .arg(kind.name())
            .arg(model)
            .env("LD_LIBRARY_PATH", installation.join("stubs"))
            .env_remove("PYTHONDONTWRITEBYTECODE")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .kill_on_drop(true)
            .process_group(0)
            .spawn()
            .with_context(|| format!("cannot run {}", python.display()))?;
        let pipes = process.stdin.take().zip(process.stdout.take());
        let (requests, replies) = pipes.context("the launcher's input and output are piped")?;
        Ok(Self {
            requests,
            replies: BufReader::new(replies).lines(),
            _process: process,
            dir,
        })
    }

    async fn fork(&mut self, settings: &Value, log: PathBuf) -> anyhow::Result<PacedEngine> {
        #[derive(Deserialize)]
        struct Reply {
            pid: i32,
            url: String,
        }
        self.requests.write_all(format!("{settings}\n").as_bytes()).await?;
        let line = tokio::time::timeout(START_TIMEOUT, self.replies.next_line()).await??;
        let Reply { pid, url } = serde_json::from_str(&line.context("the launcher exited")?)?;
        let pid = Pid::from_raw(pid).context("the launcher reported no process")?;
        Ok(PacedEngine { url, pid, log })
    }
}
