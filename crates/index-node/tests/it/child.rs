//! Clusters of node processes, for tests that kill or pause a process.

use std::path::PathBuf;
use std::process::{Child, Command};
use std::time::Duration;

use cairn_index_node::Config;
use cairn_net::HeldPort;
use cairn_proto::v1;
use cairn_testkit::eventually;

use crate::harness::{initial_members, node_config, status_of};
use crate::process;

pub struct ChildNode {
    pub config: Config,
    path: PathBuf,
    process: Option<Child>,
    /// Reserves the port while the process is down.
    _port: HeldPort,
}

impl ChildNode {
    pub fn start(config: Config, port: HeldPort, directory: &std::path::Path) -> Self {
        let path = directory.join(format!("node-{}-{}.toml", config.node_id, config.listen.port()));
        let mut node = Self {
            config,
            path,
            process: None,
            _port: port,
        };
        node.restart();
        node
    }

    pub fn restart(&mut self) {
        assert!(self.process.is_none());
        self.process = Some(process::spawn(&self.config, &self.path).unwrap());
    }

    pub fn address(&self) -> String {
        self.config.listen.to_string()
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            process.kill().unwrap();
            process.wait().unwrap();
        }
    }

    pub fn signal(&self, signal: &str) {
        let id = self.process.as_ref().unwrap().id().to_string();
        assert!(Command::new("kill").args([signal, &id]).status().unwrap().success());
    }

    pub async fn status(&self) -> Option<v1::StatusReply> {
        let address = self.address();
        tokio::time::timeout(Duration::from_secs(3), status_of(&address))
            .await
            .ok()?
    }
}

impl Drop for ChildNode {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Starts three nodes.
pub async fn three(directory: &std::path::Path) -> Vec<ChildNode> {
    let ports: Vec<HeldPort> = (0..3).map(|_| HeldPort::hold(0).unwrap()).collect();
    let members = initial_members(&ports);
    let nodes: Vec<ChildNode> = (1u64..)
        .zip(ports)
        .map(|(id, port)| {
            let data = directory.join(format!("data-{id}"));
            let config = Config {
                initial_members: members.clone(),
                lease_ms: 60_000,
                ..node_config(id, port.address(), data)
            };
            ChildNode::start(config, port, directory)
        })
        .collect();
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
                    return nodes.iter().position(|node| node.config.node_id == member.id);
                }
            }
        }
        None
    })
    .await
}

/// Waits until all members have the same applied index and the same digest.
pub async fn agree(nodes: &[ChildNode]) {
    eventually("all nodes have the same state", async || {
        let status = nodes[0].status().await?;
        let first = status.members.first()?;
        let same = |m: &v1::Member| m.applied_index == first.applied_index && m.digest == first.digest && m.term > 0;
        (status.members.len() == nodes.len() && status.members.iter().all(same)).then_some(())
    })
    .await;
}
