//! All index nodes of the benchmark.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use cairn_net::HeldPort;

use super::measure::{Options, POLL_INTERVAL, STEP_TIMEOUT, Shared};
use super::node::Node;
use super::process_stats;

/// Maximum lag, in log entries, at which a restarted follower counts as caught up. This number of entries is always in
/// flight.
const CAUGHT_UP_ENTRIES: u64 = 16;
/// Election timeout. The timeout is long, because the load shares the cores with the nodes and may delay heartbeats.
const ELECTION_TIMEOUT_MS: u64 = 5_000;
/// Lease of a source: longer than any pause between measurements, so that no lease expires during a pause.
const LEASE_MS: u32 = 300_000;

/// The nodes. The same node is the leader during the whole benchmark.
pub struct Nodes {
    nodes: Vec<Node>,
    leader: usize,
}

impl Nodes {
    /// Starts all nodes and waits until a leader is elected and all are ready.
    pub async fn start(options: &Options) -> anyhow::Result<Self> {
        Self::start_in(&options.dir, options.nodes, ELECTION_TIMEOUT_MS).await
    }

    /// Starts `count` nodes with data in `dir`.
    pub async fn start_in(dir: &Path, count: usize, election_timeout_ms: u64) -> anyhow::Result<Self> {
        let reserve = || HeldPort::hold(0).context("no free port");
        let ports: Vec<[HeldPort; 2]> = (0..count)
            .map(|_| Ok([reserve()?, reserve()?]))
            .collect::<anyhow::Result<_>>()?;
        let mut members = String::new();
        for (id, [grpc, _]) in (1u64..).zip(&ports) {
            // Writing to a string does not fail.
            let _ = write!(
                members,
                "\n[[initial_members]]\nid = {id}\naddress = \"{}\"\n",
                grpc.address()
            );
        }
        let mut nodes = Vec::new();
        for (id, ports) in (1u64..).zip(ports) {
            let data = toml::Value::String(dir.join(format!("node-{id}")).display().to_string());
            let config = format!(
                "cluster = \"bench\"\nnode_id = {id}\nlisten = \"{}\"\nmetrics_listen = \"{}\"\ndata_dir = {data}\n\
                 election_timeout_ms = {election_timeout_ms}\nlease_ms = {LEASE_MS}\n{members}",
                ports[0].address(),
                ports[1].address(),
            );
            nodes.push(Node::start(id, dir, &config, ports)?);
        }
        let mut nodes = Self { nodes, leader: 0 };
        nodes.leader = nodes.find_leader().await?;
        for node in &nodes.nodes {
            node.wait_until_ready().await?;
        }
        Ok(nodes)
    }

    async fn find_leader(&self) -> anyhow::Result<usize> {
        let start = Instant::now();
        while start.elapsed() < STEP_TIMEOUT {
            for (at, node) in self.nodes.iter().enumerate() {
                if node.state().await.is_some_and(|state| state.is_leader) {
                    return Ok(at);
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("the index nodes elected no leader within {STEP_TIMEOUT:?}")
    }

    /// gRPC addresses of all nodes.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(Node::address).collect()
    }

    /// Kills the leader, or stops it with SIGTERM. Returns at once.
    pub async fn stop_leader(&mut self, is_killed: bool) -> anyhow::Result<()> {
        self.leader = self.find_leader().await?;
        let leader = &mut self.nodes[self.leader];
        if is_killed {
            leader.kill();
            return Ok(());
        }
        leader.terminate()
    }

    /// Starts the stopped leader again, and waits until all nodes are ready.
    pub async fn restart_stopped(&mut self) -> anyhow::Result<()> {
        self.nodes[self.leader].kill();
        self.nodes[self.leader].spawn()?;
        for node in &self.nodes {
            node.wait_until_ready().await?;
        }
        Ok(())
    }

    /// gRPC address of the leader.
    pub fn leader_address(&self) -> SocketAddr {
        self.nodes[self.leader].address()
    }

    /// gRPC address of the node that serves the view: a follower if possible, but not the restarted follower.
    pub fn view_address(&self) -> SocketAddr {
        self.nodes[(self.leader + 1) % self.nodes.len()].address()
    }

    /// Blocks in the index.
    pub async fn blocks(&self) -> anyhow::Result<u64> {
        self.nodes[self.leader].metric("cairn_index_blocks").await
    }

    /// CPU time of all nodes so far.
    pub fn cpu(&self) -> Duration {
        let pids = self.nodes.iter().filter_map(Node::pid);
        pids.map(process_stats::cpu_of).sum()
    }

    /// Resident memory of the node that uses most.
    pub fn memory_bytes_max(&self) -> u64 {
        let pids = self.nodes.iter().filter_map(Node::pid);
        pids.map(process_stats::memory_bytes).max().unwrap_or(0)
    }

    /// Size of the largest data directory.
    pub fn disk_bytes_max(&self) -> u64 {
        let sizes = self
            .nodes
            .iter()
            .map(|node| process_stats::disk_bytes(&node.data_dir()));
        sizes.max().unwrap_or(0)
    }

    /// Waits until all nodes and the view have applied the same log entries, and checks that the contents are equal.
    pub async fn wait_until_equal(&self, shared: &Shared) -> anyhow::Result<()> {
        let start = Instant::now();
        // (applied log index, digest) of each node, and of the view.
        let mut states = Vec::new();
        while start.elapsed() < STEP_TIMEOUT {
            states.clear();
            for node in &self.nodes {
                states.extend(node.state().await.map(|state| (state.applied, state.digest)));
            }
            states.push((
                shared.view_applied.load(Ordering::Acquire),
                shared.view_digest.load(Ordering::Acquire),
            ));
            let (applied, digest) = states[0];
            if states.len() > self.nodes.len() && states.iter().all(|state| state.0 == applied) {
                if states.iter().all(|state| state.1 == digest) {
                    return Ok(());
                }
                // The view's index and digest are not read atomically, so a difference must persist to be an error.
                if start.elapsed() > Duration::from_secs(5) {
                    bail!("the nodes' contents differ at the same log index: {states:?}");
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("the nodes and the view did not catch up within {STEP_TIMEOUT:?}: {states:?}")
    }

    /// Waits until a view has applied nearly all log entries that the leader has.
    pub async fn wait_until_caught_up(&self, view: &Shared) -> anyhow::Result<()> {
        let start = Instant::now();
        while start.elapsed() < STEP_TIMEOUT {
            if let Some(leader) = self.nodes[self.leader].state().await
                && view.view_applied.load(Ordering::Acquire) + CAUGHT_UP_ENTRIES >= leader.applied
            {
                return Ok(());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("the view did not catch up within {STEP_TIMEOUT:?}")
    }

    /// Takes a snapshot on each node in turn. Returns the longest duration in seconds, and the highest memory use of a
    /// node relative to before the snapshot.
    pub async fn take_snapshots(&self) -> anyhow::Result<(f64, f64)> {
        let (mut longest_s, mut memory_ratio) = (0f64, 1f64);
        for node in &self.nodes {
            let Some(pid) = node.pid() else { continue };
            let start = Instant::now();
            let (snapshot, ratio) = process_stats::memory_growth(pid, node.take_snapshot()).await;
            snapshot?;
            longest_s = longest_s.max(start.elapsed().as_secs_f64());
            memory_ratio = memory_ratio.max(ratio);
        }
        Ok((longest_s, memory_ratio))
    }

    /// Longest time that a snapshot blocked writes on any node.
    pub async fn snapshot_stall_ms_max(&self) -> anyhow::Result<f64> {
        let mut longest_us = 0;
        for node in &self.nodes {
            longest_us = longest_us.max(node.metric("cairn_index_snapshot_stall_us").await?);
        }
        Ok(longest_us as f64 / 1e3)
    }

    /// Kills a follower and restarts it after `downtime`. Returns the times from the restart until the follower
    /// responds, and until the follower has caught up with the leader.
    pub async fn restart_follower(&mut self, downtime: Duration) -> anyhow::Result<(Duration, Duration)> {
        let follower = (self.leader + 2) % self.nodes.len();
        self.nodes[follower].kill();
        tokio::time::sleep(downtime).await;
        let start = Instant::now();
        self.nodes[follower].spawn()?;
        let (follower, leader) = (&self.nodes[follower], &self.nodes[self.leader]);
        let mut restored = None;
        while start.elapsed() < STEP_TIMEOUT {
            if let (Some(follower), Some(leader)) = (follower.state().await, leader.state().await) {
                let restored = *restored.get_or_insert_with(|| start.elapsed());
                if follower.applied + CAUGHT_UP_ENTRIES >= leader.applied {
                    return Ok((restored, start.elapsed()));
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        bail!("the restarted follower did not catch up within {STEP_TIMEOUT:?}")
    }
}
