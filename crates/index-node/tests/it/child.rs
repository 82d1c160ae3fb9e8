//! Clusters of node processes, for tests that kill or pause a process.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use cairn_index_node::{Config, start};
use cairn_net::HeldPort;
use cairn_proto::v1;
use cairn_testkit::{Process, Signal, eventually, fixture, write_file};

use crate::harness::{initial_members, node_config, status_of};

/// Environment variable with the path of the configuration.
const VARIABLE: &str = "CAIRN_TEST_NODE_CONFIG";

pub struct ChildNode {
    id: u64,
    config: PathBuf,
    process: Option<Process>,
    /// Reserves the port while the process is down.
    port: HeldPort,
}

impl ChildNode {
    /// A node with this configuration that doesn't run yet.
    pub fn new(id: u64, config: &str, port: HeldPort, directory: &Path) -> Self {
        Self {
            id,
            config: write_file(directory, &format!("node-{id}.toml"), config).into(),
            process: None,
            port,
        }
    }

    /// Starts this version, in another run of the test binary.
    pub fn restart(&mut self) {
        assert!(self.process.is_none());
        let mut command = cairn_testkit::child_process(module_path!());
        self.process = Some(Process::spawn(
            command.env(VARIABLE, &self.config).stdout(Stdio::null()),
        ));
    }

    /// Starts the program of a release.
    pub fn start_release(&mut self, program: &Path) {
        let mut command = Command::new(program);
        command.args(["index", "--config"]).arg(&self.config);
        self.process = Some(Process::spawn(command.stdout(Stdio::null())));
    }

    pub fn address(&self) -> String {
        self.port.address().to_string()
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Stops the process with SIGTERM.
    pub fn stop(&mut self) {
        self.signal(Signal::TERM);
        self.process.take().unwrap().exit_status();
    }

    pub fn signal(&self, signal: Signal) {
        self.process.as_ref().unwrap().signal(signal);
    }

    pub async fn status(&self) -> Option<v1::StatusReply> {
        let address = self.address();
        tokio::time::timeout(Duration::from_secs(3), status_of(&address))
            .await
            .ok()?
    }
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

/// Starts three nodes.
pub async fn three(directory: &Path) -> Vec<ChildNode> {
    let ports: Vec<HeldPort> = (0..3).map(|_| HeldPort::hold(0).unwrap()).collect();
    let members = initial_members(&ports);
    let mut nodes: Vec<ChildNode> = (1u64..)
        .zip(ports)
        .map(|(id, port)| {
            let data = directory.join(format!("data-{id}"));
            let config = Config {
                initial_members: members.clone(),
                lease_ms: 60_000,
                ..node_config(id, port.address(), data)
            };
            ChildNode::new(id, &toml::to_string(&config).unwrap(), port, directory)
        })
        .collect();
    nodes.iter_mut().for_each(ChildNode::restart);
    leader(&nodes).await;
    nodes
}

/// Index of the leader in `nodes`.
pub async fn leader(nodes: &[ChildNode]) -> usize {
    eventually("the nodes know a leader", async || {
        for node in nodes {
            if let Some(status) = node.status().await {
                let leads = |m: &&v1::Member| m.role == "leader" && m.id == status.leader;
                if let Some(member) = status.members.iter().find(leads) {
                    return nodes.iter().position(|node| node.id == member.id);
                }
            }
        }
        None
    })
    .await
}

/// Waits until all members have the same applied index and the same digest. Returns a member.
pub async fn agree(nodes: &[ChildNode]) -> v1::Member {
    eventually("all nodes have the same state", async || {
        let status = nodes[0].status().await?;
        let first = status.members.first()?;
        let same = |m: &v1::Member| m.applied_index == first.applied_index && m.digest == first.digest && m.term > 0;
        (status.members.len() == nodes.len() && status.members.iter().all(same)).then(|| first.clone())
    })
    .await
}
