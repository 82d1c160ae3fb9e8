//! Clusters of index nodes in this process.

use std::net::SocketAddr;
use std::path::PathBuf;

use cairn_index_node::{Config, InitialMember, Running, start, start_on};
use cairn_net::HeldPort;
use cairn_net::security::{AuthChannel, Security};
use cairn_proto::v1;
use cairn_testkit::{eventually, tls, write_file};
use tokio::net::TcpListener;

pub fn channel(address: &str) -> AuthChannel {
    Security::default().load().unwrap().client_channel(address).unwrap()
}

pub fn admin(address: &str) -> v1::admin_client::AdminClient<AuthChannel> {
    v1::admin_client::AdminClient::new(channel(address))
}

/// The status of a node; `None` without a reply.
pub async fn status_of(address: &str) -> Option<v1::StatusReply> {
    Some(admin(address).status(v1::StatusRequest {}).await.ok()?.into_inner())
}

/// The members that a node lists; `None` without a reply.
pub async fn members_of(address: &str) -> Option<Vec<v1::Member>> {
    let reply = admin(address).members(v1::MembersRequest {}).await.ok()?;
    Some(reply.into_inner().members)
}

/// Waits until a node lists this many members, which all vote.
pub async fn all_vote(address: &str, count: usize) {
    eventually("all members vote", async || {
        let members = members_of(address).await.unwrap_or_default();
        members.len() == count && members.iter().all(|m| m.role == "leader" || m.role == "follower")
    })
    .await;
}

/// Files with a cluster token and a certificate for 127.0.0.1, until the directory is dropped.
pub fn token_and_certificate() -> (tempfile::TempDir, Security) {
    let directory = tempfile::tempdir().unwrap();
    let token = write_file(&directory, "token", "a-token-of-more-than-16-characters");
    let certificate = tls::Authority::default().certify(directory.path(), &["127.0.0.1"]);
    let security = toml::from_str(&format!("cluster_token_file = {token:?}\n{certificate}")).unwrap();
    (directory, security)
}

pub struct Cluster {
    pub configs: Vec<Config>,
    pub nodes: Vec<Option<Running>>,
    pub directory: tempfile::TempDir,
    /// Reserve the ports of stopped nodes.
    ports: Vec<HeldPort>,
}

pub fn node_config(id: u64, listen: SocketAddr, data_dir: PathBuf) -> Config {
    Config {
        cluster: "test".to_owned(),
        node_id: id,
        listen,
        data_dir,
        min_free_disk_mib: 0,
        heartbeat_interval_ms: 100,
        // Longer than a slow machine delays a heartbeat.
        election_timeout_ms: 2_000,
        ..Config::default()
    }
}

/// The members with ids from 1 at these ports.
pub fn initial_members(ports: &[HeldPort]) -> Vec<InitialMember> {
    let member = |(id, port): (u64, &HeldPort)| InitialMember {
        id,
        address: port.address().to_string(),
    };
    (1u64..).zip(ports).map(member).collect()
}

impl Cluster {
    pub async fn start(size: usize) -> Self {
        Self::start_with(size, |_| {}).await
    }

    pub async fn start_with(size: usize, adjust: impl Fn(&mut Config)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let ports: Vec<HeldPort> = (0..size).map(|_| HeldPort::hold(0).unwrap()).collect();
        let members = initial_members(&ports);
        let mut cluster = Self {
            configs: Vec::new(),
            nodes: Vec::new(),
            directory,
            ports: Vec::new(),
        };
        for (id, port) in (1u64..).zip(ports) {
            let mut config = node_config(id, port.address(), cluster.directory.path().join(format!("node-{id}")));
            config.initial_members.clone_from(&members);
            adjust(&mut config);
            cluster.add(config, port).await;
        }
        cluster.leader().await;
        cluster
    }

    async fn add(&mut self, config: Config, port: HeldPort) {
        let listener = TcpListener::bind(port.address()).await.unwrap();
        self.nodes.push(Some(start_on(config.clone(), listener).await.unwrap()));
        self.configs.push(config);
        self.ports.push(port);
    }

    pub fn address(&self, i: usize) -> String {
        self.configs[i].listen.to_string()
    }

    pub fn running(&self) -> impl Iterator<Item = (usize, &Running)> {
        self.nodes
            .iter()
            .enumerate()
            .filter_map(|(i, node)| node.as_ref().map(|node| (i, node)))
    }

    /// Index of the leader in `nodes`, once ready.
    pub async fn leader(&self) -> usize {
        eventually("a leader is ready", async || {
            let leading = |(_, node): &(usize, &Running)| node.ready().is_ok() && node.member().role == "leader";
            self.running().find(leading).map(|(i, _)| i)
        })
        .await
    }

    pub async fn follower(&self) -> usize {
        let leader = self.leader().await;
        self.running().map(|(i, _)| i).find(|i| *i != leader).unwrap()
    }

    pub async fn stop(&mut self, i: usize) {
        if let Some(node) = self.nodes[i].take() {
            node.stop().await;
            // The lock can outlast the node for a moment, such as in a process that another test is starting.
            let lock = std::fs::File::open(self.configs[i].data_dir.join("lock")).unwrap();
            eventually("the data directory is unlocked", async || lock.try_lock()).await;
            lock.unlock().unwrap();
        }
    }

    pub async fn restart(&mut self, i: usize) {
        let started = eventually("the node starts again", async || start(self.configs[i].clone()).await).await;
        self.nodes[i] = Some(started);
    }

    /// Gives stopped nodes new ports. `is_known` says that the other nodes' configurations have the new addresses.
    pub fn change_addresses(&mut self, nodes: &[usize], is_known: bool) {
        for &i in nodes {
            self.ports[i] = HeldPort::hold(0).unwrap();
            self.configs[i].listen = self.ports[i].address();
        }
        for at in 0..self.configs.len() {
            for &i in nodes {
                if is_known || at == i {
                    self.configs[at].initial_members[i].address = self.ports[i].address().to_string();
                }
            }
        }
    }

    /// Starts a new node that waits to be added. Returns the node's index in `nodes`.
    pub async fn joining_node(&mut self, id: u64, directory: &str) -> usize {
        let port = HeldPort::hold(0).unwrap();
        let path = self.directory.path().join(directory);
        let config = Config {
            join: true,
            ..node_config(id, port.address(), path)
        };
        self.add(config, port).await;
        self.nodes.len() - 1
    }

    /// Term and applied index of the running nodes, once all have the same state.
    pub async fn term_and_applied(&self) -> (u64, u64) {
        let applied = self.agree().await.0;
        let terms = self.running().map(|(_, node)| node.member().term);
        (terms.max().unwrap_or(0), applied)
    }

    /// Waits until all running nodes have the same applied index and the same digest (INV-01).
    pub async fn agree(&self) -> (u64, String) {
        eventually("all nodes have the same state", async || {
            let mut seen: Vec<(u64, String)> = self
                .running()
                .map(|(_, node)| node.member())
                .map(|m| (m.applied_index, m.digest))
                .collect();
            seen.dedup();
            (seen.len() == 1 && seen[0].0 > 0).then(|| seen.remove(0))
        })
        .await
    }
}
