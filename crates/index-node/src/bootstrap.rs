//! Bootstraps a new node, which forms a cluster with the other new members, or joins the running cluster.
//!
//! The membership contains the data directory of each member, not only the id. The member with the lowest id creates
//! the cluster: at once if every configured member has replied, or after [`FORM_AFTER`] if the others haven't started
//! yet. Members that start later join automatically. So the nodes can start in any order, also each after the previous
//! node is ready. A member that lost its data joins in the same way; the member can't vote a second time in a term,
//! because the new data directory is another member.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use cairn_blocks::ClusterSeed;
use cairn_index::Command;
use cairn_net::cause_of;
use cairn_proto::v1;
use cairn_raft_store::Peer;
use tokio::net::TcpStream;

use crate::config::{Config, bare_address, is_unspecified};
use crate::node::Node;
use crate::peers::{PROBE_TIMEOUT, Peers};

/// Interval at which the other members are queried.
const QUERY_INTERVAL: Duration = Duration::from_millis(200);
/// Queries before the first log message about waiting, and between two such messages.
const QUERIES_BEFORE_LOG_MESSAGE: u32 = 15;
const QUERIES_PER_LOG_MESSAGE: u32 = 150;
/// How long the first member waits for members that haven't started, before creating the cluster without them.
const FORM_AFTER: Duration = Duration::from_secs(5);
/// Time limit of a request to join. The leader sends a snapshot meanwhile.
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);

/// Why a new node can't become a member, or a member can't continue.
#[derive(Debug, Clone, thiserror::Error)]
pub enum BootstrapError {
    /// The node was a member at another address and lost its data.
    #[error(
        "node {node} is a member of the running cluster {cluster:?} at {address}, but this node at another address has an \
         empty data_dir. If its log is lost, run `cairn members remove {node}`, then start this node again; else correct \
         data_dir or node_id"
    )]
    Emptied {
        /// This node.
        node: u64,
        /// The cluster.
        cluster: String,
        /// The node's address in the membership.
        address: String,
    },
    /// This node created a cluster while the members of an older one were down.
    #[error(
        "the node at {address} belongs to an older cluster {cluster:?} that doesn't know this node's data. Node {node} lost \
         its data and started before the others. Stop it, move its data_dir away and start it again: it joins the older \
         cluster by itself"
    )]
    OlderCluster {
        /// This node.
        node: u64,
        /// The address of a member of the older cluster.
        address: String,
        /// The name of both clusters.
        cluster: String,
    },
    /// Another process with the same id runs at this node's address.
    #[error(
        "another process is node {node} at {address}, with a data directory of its own. Every node needs its own node_id \
         (CAIRN_NODE_ID overrides it) and address in initial_members"
    )]
    Duplicate {
        /// This node.
        node: u64,
        /// The node's address.
        address: String,
    },
    /// Another node runs at a member's address.
    #[error(
        "`initial_members` has node {wanted} at {address}, but node {found} of cluster {cluster:?} runs there; correct `node_id` or \
         `cluster` there, or `initial_members` here"
    )]
    WrongPeer {
        /// The address.
        address: String,
        /// Id of the configured member.
        wanted: u64,
        /// Id of the node at this address.
        found: u64,
        /// The cluster of the node at this address.
        cluster: String,
    },
    /// Raft rejects the initial members.
    #[error("can't create the cluster: {0}")]
    Rejected(String),
}

/// What the reply of a configured member means for this node.
#[derive(Debug)]
enum ProbeResult {
    /// No reply, or none that helps, for this reason.
    Unknown(String),
    /// Nothing runs at the member's address yet, for this reason.
    NotStarted(String),
    /// The member is new, too.
    New(Peer),
    /// The cluster runs and this node is a member. The leader will contact this node.
    Member,
    /// The cluster runs without this node, or with this node's lost data directory.
    MayJoin,
}

fn evaluate(
    config: &Config,
    own: &Peer,
    id: u64,
    address: &str,
    probe: v1::ProbeReply,
) -> Result<ProbeResult, BootstrapError> {
    if probe.cluster != config.cluster || probe.node != id {
        let (address, found, cluster) = (address.to_owned(), probe.node, probe.cluster);
        return Err(BootstrapError::WrongPeer {
            address,
            wanted: id,
            found,
            cluster,
        });
    }
    if !probe.initialised {
        return Ok(ProbeResult::New(Peer {
            address: bare_address(address).to_owned(),
            store: probe.store,
        }));
    }
    match probe.members.iter().find(|member| member.id == config.node_id) {
        Some(member) if member.store == own.store => Ok(ProbeResult::Member),
        Some(member) if member.address == own.address && !config.join => Ok(ProbeResult::MayJoin),
        Some(member) => Err(BootstrapError::Emptied {
            node: config.node_id,
            cluster: probe.cluster,
            address: member.address.clone(),
        }),
        // A member that has just restarted may not have loaded the membership yet.
        None if probe.members.is_empty() || config.join => Ok(ProbeResult::Unknown("it is starting".to_owned())),
        None => Ok(ProbeResult::MayJoin),
    }
}

/// Why no process can be reached at an address, if none listens there yet. An address that doesn't reply may belong to a
/// member that is cut off.
async fn why_not_started(address: &str) -> Option<String> {
    let connecting = async {
        if let Err(error) = tokio::net::lookup_host(address).await {
            return Some(format!("{address} isn't known: {error}"));
        }
        let refused = TcpStream::connect(address).await.err()?.kind() == ErrorKind::ConnectionRefused;
        refused.then(|| format!("nothing listens at {address}"))
    };
    tokio::time::timeout(PROBE_TIMEOUT, connecting).await.ok()?
}

/// Fails if another process with this node's id replies at this node's address. That process would join instead of this
/// node.
async fn check_own_address(config: &Config, own: &Peer, peers: &Peers) -> Result<(), BootstrapError> {
    match peers.probe(&own.address, &config.cluster).await {
        Ok(reply) if reply.node == config.node_id && reply.store != own.store => Err(BootstrapError::Duplicate {
            node: config.node_id,
            address: own.address.clone(),
        }),
        // Some hosts can't reach their own address.
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Says what this node waits for, by the problem with each missing member.
fn describe(config: &Config, missing: &BTreeMap<u64, String>) -> String {
    if config.join {
        let address = match is_unspecified(&config.advertise) {
            true => format!("HOST:{}", config.listen.port()),
            false => config.advertise.clone(),
        };
        return format!(
            "an operator who adds it: cairn members add {} {address}",
            config.node_id
        );
    }
    let missing = missing.iter().map(|(id, problem)| format!("node {id} ({problem})"));
    let missing: Vec<String> = missing.collect();
    match &missing[..] {
        [] => "the leader".to_owned(),
        missing => missing.join(", "),
    }
}

/// Waits until this node is a member of a cluster, by creating or joining the cluster. Returns immediately for a node
/// with data.
pub(crate) async fn run(node: &Node) -> Result<(), BootstrapError> {
    let waited = become_member(node).await;
    node.waits_for.lock().clear();
    waited
}

async fn become_member(node: &Node) -> Result<(), BootstrapError> {
    let Node {
        config,
        consensus,
        peers,
        ..
    } = node;
    let own = Peer {
        address: config.advertise.clone(),
        store: consensus.identity().store,
    };
    let mut listed: BTreeMap<u64, String> = config
        .initial_members
        .iter()
        .map(|member| (member.id, bare_address(&member.address).to_owned()))
        .collect();
    listed.insert(config.node_id, own.address.clone());
    let is_first = !config.join && listed.keys().next() == Some(&config.node_id);
    let started = Instant::now();
    let mut queries = 0u32;
    while !consensus.is_initialised() {
        let others = listed.iter().filter(|(id, _)| **id != config.node_id);
        let probes = others.map(|(id, address)| {
            let own = &own;
            async move {
                let result = match peers.probe(address, &config.cluster).await {
                    Ok(probe) => evaluate(config, own, *id, address, probe)?,
                    Err(status) => match why_not_started(address).await {
                        Some(reason) => ProbeResult::NotStarted(reason),
                        None => ProbeResult::Unknown(format!("{address}: {}", cause_of(&status))),
                    },
                };
                Ok((*id, result))
            }
        });
        let results = futures::future::join_all(probes).await;
        let results = results.into_iter().collect::<Result<Vec<_>, BootstrapError>>()?;
        let mut members = BTreeMap::from([(config.node_id, own.clone())]);
        let (mut missing, mut not_started, mut runs_at) = (BTreeMap::new(), 0, None);
        for (id, result) in results {
            match result {
                ProbeResult::New(peer) => {
                    members.insert(id, peer);
                }
                ProbeResult::Unknown(problem) => {
                    missing.insert(id, problem);
                }
                ProbeResult::NotStarted(problem) => {
                    missing.insert(id, problem);
                    not_started += 1;
                }
                ProbeResult::Member => {}
                ProbeResult::MayJoin => runs_at = Some(listed[&id].clone()),
            }
        }
        let mut waits_for = describe(config, &missing);
        if let Some(address) = runs_at {
            check_own_address(config, &own, peers).await?;
            *node.waits_for.lock() = format!("the running cluster at {address}");
            match join(config, peers, &address, &own.address).await {
                Ok(()) => tracing::info!(cluster = config.cluster, "joined the cluster"),
                Err(problem) => waits_for = format!("the running cluster at {address}: {problem}"),
            }
        } else if is_first
            && (members.len() == listed.len()
                || members.len() + not_started == listed.len() && started.elapsed() >= FORM_AFTER)
        {
            if listed.len() > 1 {
                check_own_address(config, &own, peers).await?;
            }
            let (size, cluster) = (members.len(), &config.cluster);
            let missing: Vec<u64> = missing.into_keys().collect();
            consensus.initialise(members).await.map_err(BootstrapError::Rejected)?;
            tracing::info!(
                members = size,
                ?missing,
                cluster,
                "cluster created; missing members join when they start"
            );
            return Ok(());
        }
        queries += 1;
        if queries == QUERIES_BEFORE_LOG_MESSAGE || queries.is_multiple_of(QUERIES_PER_LOG_MESSAGE) {
            tracing::info!(waits_for, "this node isn't a member of a cluster yet");
        }
        *node.waits_for.lock() = waits_for;
        tokio::time::sleep(QUERY_INTERVAL).await;
    }
    Ok(())
}

/// Requests that the node at `address` makes this node, which has the address `own`, a voter of the running cluster.
/// The caller repeats the request until the node is a voter.
pub(crate) async fn join(config: &Config, peers: &Peers, address: &str, own: &str) -> Result<(), String> {
    let request = v1::AddMemberRequest {
        id: config.node_id,
        address: own.to_owned(),
    };
    let added = async { peers.admin(address)?.add_member(request).await };
    match tokio::time::timeout(JOIN_TIMEOUT, added).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) => Err(cause_of(&status)),
        Err(_) => Err("joining it takes long".to_owned()),
    }
}

/// Writes the first log entry of a new cluster, with the name and the key seed, while this node is the leader.
pub(crate) async fn init_cluster(node: std::sync::Weak<Node>) {
    loop {
        let Some(node) = node.upgrade() else { return };
        let initialised = node.consensus.read(|state| state.registry().seed.is_some());
        if initialised {
            return;
        }
        if node.current_leadership().leads {
            let seed = node
                .config
                .key_seed
                .map_or_else(|| ClusterSeed(rand::random()), |seed| seed.0);
            let command = Command::InitCluster {
                cluster: node.config.cluster.clone(),
                seed,
            };
            if let Err(status) = node.commit(&command).await {
                tracing::debug!(message = status.message(), "the first log entry isn't committed yet");
            }
        }
        drop(node);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
