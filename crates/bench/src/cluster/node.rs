//! One index node: a process that can be killed like in a crash, and restarted on its data.

use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use cairn_net::HeldPort;
use cairn_net::security::{AuthChannel, Credentials};
use cairn_proto::v1;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::measure::{POLL_INTERVAL, STEP_TIMEOUT};

/// Longest wait for a busy node's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A node, whose process is killed on drop.
pub struct Node {
    id: u64,
    config: PathBuf,
    process: Option<Child>,
    raft: v1::raft_client::RaftClient<AuthChannel>,
    admin: v1::admin_client::AdminClient<AuthChannel>,
    /// Reserved for gRPC and metrics, also while the node is down.
    ports: [HeldPort; 2],
}

/// Raft state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeState {
    /// Whether the node is the leader.
    pub is_leader: bool,
    /// Last log index that the node applied.
    pub applied: u64,
    /// Digest of the node's index contents.
    pub digest: u64,
}

impl Node {
    /// The node's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.config.with_extension("")
    }

    /// Writes the configuration to `dir` and starts the process; `ports` are the ports for gRPC and for metrics in
    /// `config`.
    pub fn start(id: u64, dir: &Path, config: &str, ports: [HeldPort; 2]) -> anyhow::Result<Self> {
        let path = dir.join(format!("node-{id}.toml"));
        std::fs::write(&path, config).with_context(|| format!("cannot write {}", path.display()))?;
        let channel = Credentials::default().client_channel(&ports[0].address().to_string())?;
        let mut node = Self {
            id,
            config: path,
            process: None,
            raft: v1::raft_client::RaftClient::new(channel.clone()),
            admin: v1::admin_client::AdminClient::new(channel),
            ports,
        };
        node.spawn()?;
        Ok(node)
    }

    /// Starts the process on the node's data, without waiting for readiness.
    pub fn spawn(&mut self) -> anyhow::Result<()> {
        let log = self.config.with_extension("log");
        let log = File::options()
            .create(true)
            .append(true)
            .open(&log)
            .with_context(|| format!("cannot open {}", log.display()))?;
        let binary = std::env::current_exe().context("cannot find this program's own file")?;
        let process = Command::new(binary)
            .args(["index", "--end-with-stdin", "--config"])
            .arg(&self.config)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .with_context(|| format!("cannot start index node {}", self.id))?;
        self.process = Some(process);
        Ok(())
    }

    /// Kills the process without a graceful shutdown.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // Fails only if the process has exited already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Signals the process to stop, without waiting.
    pub fn terminate(&self) -> anyhow::Result<()> {
        let process = self.process.as_ref().context("the node doesn't run")?;
        kill_process(Pid::from_child(process), Signal::TERM).context("cannot stop a node")
    }

    /// gRPC address.
    pub fn address(&self) -> SocketAddr {
        self.ports[0].address()
    }

    /// Process id, while the node runs.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Child::id)
    }

    /// The node's Raft state; `None` without a response.
    pub async fn state(&self) -> Option<NodeState> {
        let request = v1::ProbeRequest {
            cluster: "bench".to_owned(),
            ..v1::ProbeRequest::default()
        };
        let mut client = self.raft.clone();
        let reply = tokio::time::timeout(RESPONSE_TIMEOUT, client.probe(request))
            .await
            .ok()?
            .ok()?;
        let member = reply.into_inner().member?;
        Some(NodeState {
            is_leader: member.role == "leader",
            applied: member.applied_index,
            digest: u64::from_str_radix(&member.digest, 16).ok()?,
        })
    }

    /// Takes a snapshot and waits until it is on disk.
    pub async fn take_snapshot(&self) -> anyhow::Result<()> {
        let mut client = self.admin.clone();
        let request = client.snapshot(v1::SnapshotRequest {});
        tokio::time::timeout(STEP_TIMEOUT, request)
            .await
            .with_context(|| format!("node {} took no snapshot within {STEP_TIMEOUT:?}", self.id))?
            .with_context(|| format!("node {} cannot take a snapshot", self.id))?;
        Ok(())
    }

    /// Waits until the node's readiness probe succeeds.
    pub async fn wait_until_ready(&self) -> anyhow::Result<()> {
        let start = Instant::now();
        while !self
            .get("/readyz")
            .await
            .is_ok_and(|response| response.starts_with("HTTP/1.1 200"))
        {
            if start.elapsed() > STEP_TIMEOUT {
                bail!("node {} was not ready within {STEP_TIMEOUT:?}", self.id);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Value of a metric without labels.
    pub async fn metric(&self, name: &str) -> anyhow::Result<u64> {
        let page = self
            .get("/metrics")
            .await
            .with_context(|| format!("cannot read the metrics of node {}", self.id))?;
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value
            .and_then(|text| text.trim().parse().ok())
            .with_context(|| format!("node {} has no metric {name}", self.id))
    }

    /// Response of the node's metrics port, including the head.
    async fn get(&self, path: &str) -> std::io::Result<String> {
        let request = async {
            let mut stream = TcpStream::connect(self.ports[1].address()).await?;
            let request = format!("GET {path} HTTP/1.1\r\nhost: bench\r\nconnection: close\r\n\r\n");
            stream.write_all(request.as_bytes()).await?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await?;
            Ok(response)
        };
        tokio::time::timeout(RESPONSE_TIMEOUT, request).await?
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
    }
}
