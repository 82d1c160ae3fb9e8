//! Finds the nodes of a store. For a cluster, any node will do when the configured node has failed.

use std::collections::BTreeSet;
use std::path::Path;

use cairn_blocks::ClusterSeed;
use cairn_net::redis::Value;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use super::connection::{Access, Connection, StoreError};
use crate::checkpoint::CheckpointFile;
use crate::config::StoreAddress;

/// Nodes that are remembered, and queried at the same time. Primaries come first, and a cluster needs most primaries.
const KNOWN_MAX: usize = 64;
/// Largest file of remembered nodes.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// A node of a store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Node {
    pub is_replica: bool,
    pub host: String,
    pub port: u16,
    /// The node's id in a cluster.
    id: String,
}

/// The nodes of a store, according to one node.
pub struct Topology {
    pub nodes: BTreeSet<Node>,
    /// The connection to that node.
    pub connection: Connection,
    /// That node's reply about the slots; `None` if the store isn't a cluster.
    pub slots: Option<Value>,
    /// Whether the node belongs to a cluster, but doesn't name the other nodes.
    pub is_partial: bool,
}

/// The last known nodes of a cluster. The list is kept on disk, because the agent may start while the configured node
/// is down.
pub struct KnownNodes {
    nodes: Vec<Node>,
    file: CheckpointFile,
}

impl KnownNodes {
    /// Reads the nodes of the store at `url` from `directory`.
    pub fn read(directory: &Path, url: &str) -> Self {
        let file = CheckpointFile::new(directory, url, "nodes", FILE_BYTES_MAX);
        let saved = file.read().unwrap_or_else(|error| {
            tracing::warn!(store = url, %error, "can't read the last known nodes of a store");
            None
        });
        let nodes = saved.and_then(|saved| serde_json::from_slice(&saved.body).ok());
        Self {
            nodes: nodes.unwrap_or_default(),
            file,
        }
    }

    /// Queries the configured node, and the others if that query fails.
    ///
    /// # Errors
    /// The error of the configured node, if no node can be used.
    pub async fn topology(&mut self, access: &Access, address: &StoreAddress) -> Result<Topology, StoreError> {
        let topology = match query(access.clone(), address.host.clone(), address.port).await {
            Ok(topology) => topology,
            Err(error) => self.query_known(access).await.ok_or(error)?,
        };
        let of_cluster = topology.nodes.iter().filter(|_| topology.slots.is_some());
        let nodes: Vec<Node> = of_cluster.take(KNOWN_MAX).cloned().collect();
        if nodes != self.nodes {
            let body = serde_json::json!(nodes).to_string();
            if let Err(error) = self.file.write(ClusterSeed(0), None, body.as_bytes()) {
                tracing::warn!(%error, "can't save the nodes of a store");
            }
            self.nodes = nodes;
        }
        Ok(topology)
    }

    async fn query_known(&self, access: &Access) -> Option<Topology> {
        let queries = self
            .nodes
            .iter()
            .map(|node| query(access.clone(), node.host.clone(), node.port));
        let mut queries: JoinSet<_> = queries.collect();
        // Another store may have the address of a former node by now.
        let is_known = |node: &Node| self.nodes.iter().any(|known| known.id == node.id);
        loop {
            if let Ok(Ok(topology)) = queries.join_next().await?
                && topology.slots.is_some()
                && topology.nodes.iter().any(is_known)
            {
                return Some(topology);
            }
        }
    }
}

async fn query(access: Access, host: String, port: u16) -> Result<Topology, StoreError> {
    let mut connection = Connection::open(&access, &host, port).await?;
    let slots = slots(&mut connection).await?;
    let nodes = match &slots {
        Some(slots) => nodes(slots, &host)
            .ok_or_else(|| connection.invalid("the cluster has no slots, or an unknown reply to CLUSTER SLOTS"))?,
        None => BTreeSet::from([Node {
            is_replica: false,
            host,
            port,
            id: String::new(),
        }]),
    };
    let info = connection.fields(&[b"INFO", b"cluster"]).await?;
    let is_partial = slots.is_none() && info.get("cluster_enabled").is_some_and(|is_on| is_on == "1");
    Ok(Topology {
        nodes,
        connection,
        slots,
        is_partial,
    })
}

/// The slots of a cluster; `None` if the store isn't one.
///
/// # Errors
/// Also if the cluster serves no keys.
pub async fn slots(connection: &mut Connection) -> Result<Option<Value>, StoreError> {
    let slots = connection.call_if_allowed(&[b"CLUSTER", b"SLOTS"]).await?;
    if slots.is_none() {
        return Ok(None);
    }
    // A node that is cut off from the others also reports a failed cluster, and its slots may be outdated.
    let info = connection.fields(&[b"CLUSTER", b"INFO"]).await?;
    if info.get("cluster_state").is_some_and(|state| state == "fail") {
        return Err(connection.invalid("the cluster is down; `redis-cli cluster nodes` shows the failed nodes"));
    }
    Ok(slots)
}

/// The nodes in a reply of `own_host`. Each entry is `[first, last, [host, port, id, ...], replicas...]`.
fn nodes(slots: &Value, own_host: &str) -> Option<BTreeSet<Node>> {
    let text = |value: &Value| String::from_utf8_lossy(value.text().unwrap_or_default()).into_owned();
    let mut nodes = BTreeSet::new();
    for slot in slots.list()? {
        for (position, node) in slot.list()?.get(2..)?.iter().enumerate() {
            let [host, Value::Number(port), rest @ ..] = node.list()? else {
                return None;
            };
            let host = text(host);
            nodes.insert(Node {
                is_replica: position > 0,
                // No name stands for the host that replied.
                host: if host.is_empty() { own_host.to_owned() } else { host },
                port: u16::try_from(*port).ok()?,
                id: rest.first().map(text).unwrap_or_default(),
            });
        }
    }
    (!nodes.is_empty()).then_some(nodes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_of_a_cluster_are_found_once() {
        let text = |text: &str| Value::Text(text.into());
        let slot = |host: &str, port| {
            let node = Value::List(vec![text(host), Value::Number(port), text("id")]);
            let replica = Value::List(vec![text("replica"), Value::Number(1), text("id")]);
            Value::List(vec![Value::Number(0), Value::Number(99), node, replica])
        };
        let slots = Value::List(vec![slot("10.0.0.5", 7000), slot("", 7001), slot("10.0.0.5", 7000)]);
        let found = nodes(&slots, "10.0.0.9").unwrap();
        let found: Vec<_> = found
            .iter()
            .map(|node| (&*node.host, node.port, node.is_replica))
            .collect();
        assert_eq!(
            found,
            [
                ("10.0.0.5", 7000, false),
                ("10.0.0.9", 7001, false),
                ("replica", 1, true)
            ]
        );
        assert_eq!(nodes(&Value::List(vec![]), "x"), None);
        assert_eq!(nodes(&text("OK"), "x"), None);
    }
}
