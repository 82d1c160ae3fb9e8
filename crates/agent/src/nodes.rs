//! The index nodes known to the agent. The agent uses one node at a time and switches after a failure.

use cairn_net::security::{AuthChannel, Credentials, SecurityError};
use cairn_proto::limits::MESSAGE_BYTES_MAX;
use cairn_proto::v1::ingest_client::IngestClient;
use cairn_proto::v1::soft_client::SoftClient;
use parking_lot::RwLock;
use tokio::sync::watch;
use tonic::Status;

/// gRPC metadata key with which a node names the leader's address in an error.
const LEADER_HINT: &str = "cairn-leader";
/// Maximum number of known nodes: the configured nodes plus the addresses that other nodes named as leader.
const MAX_NODES: usize = 128;

struct Node {
    address: String,
    channel: AuthChannel,
}

/// All known nodes and the current node, shared by all connections to the index.
pub struct IndexNodes {
    credentials: Credentials,
    nodes: RwLock<Vec<Node>>,
    /// Position of the current node.
    current: watch::Sender<usize>,
}

/// The node that was current when [`IndexNodes::current`] was called.
#[derive(Clone)]
pub struct IndexNode {
    /// Position in the list of nodes.
    position: usize,
    /// Address, `http://host:port`.
    pub address: String,
    channel: AuthChannel,
}

impl IndexNodes {
    /// Makes a channel for each address. Channels connect on first use.
    ///
    /// # Errors
    /// When an address is invalid, or needs a token or TLS that isn't configured.
    pub fn new(addresses: &[String], credentials: Credentials) -> Result<Self, SecurityError> {
        let nodes = addresses
            .iter()
            .map(|address| {
                Ok(Node {
                    address: address.clone(),
                    channel: credentials.client_channel(address)?,
                })
            })
            .collect::<Result<Vec<_>, SecurityError>>()?;
        Ok(Self {
            credentials,
            nodes: RwLock::new(nodes),
            current: watch::Sender::new(0),
        })
    }

    /// The current node.
    #[must_use]
    pub fn current(&self) -> IndexNode {
        let nodes = self.nodes.read();
        let position = *self.current.borrow() % nodes.len();
        let node = &nodes[position];
        IndexNode {
            position,
            address: node.address.clone(),
            channel: node.channel.clone(),
        }
    }

    /// Reports a failed call to `node`. The current node becomes the leader that `status` names, otherwise the next
    /// node in the list.
    pub fn failed(&self, node: &IndexNode, status: &Status) {
        let hint = status
            .metadata()
            .get(LEADER_HINT)
            .and_then(|hint| hint.to_str().ok())
            .filter(|h| !h.is_empty());
        let next = hint.and_then(|hint| self.position_of(hint));
        let count = self.nodes.read().len();
        let next = next.unwrap_or((node.position + 1) % count);
        // If another task has already switched, that choice stays.
        self.current.send_if_modified(|current| {
            let switches = *current == node.position && next != node.position;
            if switches {
                *current = next;
            }
            switches
        });
    }

    /// Waits until another node than `node` is current.
    pub async fn switched_from(&self, node: &IndexNode) {
        // The sender lives as long as `self`, so this can't fail.
        let _ = self
            .current
            .subscribe()
            .wait_for(|position| *position != node.position)
            .await;
    }

    fn position_of(&self, address: &str) -> Option<usize> {
        let bare = |a: &str| {
            a.trim_start_matches("https://")
                .trim_start_matches("http://")
                .trim_end_matches('/')
                .to_owned()
        };
        let known = |nodes: &[Node]| nodes.iter().position(|n| bare(&n.address) == bare(address));
        if let Some(position) = known(&self.nodes.read()) {
            return Some(position);
        }
        let channel = self.credentials.client_channel(address).ok()?;
        let mut nodes = self.nodes.write();
        if let Some(position) = known(&nodes) {
            return Some(position);
        }
        if nodes.len() >= MAX_NODES {
            return None;
        }
        nodes.push(Node {
            address: address.to_owned(),
            channel,
        });
        Some(nodes.len() - 1)
    }
}

impl IndexNode {
    /// Client for the node's ingest service.
    #[must_use]
    pub fn ingest(&self) -> IngestClient<AuthChannel> {
        IngestClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }

    /// Client for the node's service for load reports.
    #[must_use]
    pub fn soft(&self) -> SoftClient<AuthChannel> {
        SoftClient::new(self.channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn one_failure_switches_once_and_follows_leader_hint() {
        let addresses = ["http://127.0.0.1:1".to_owned(), "http://127.0.0.1:2".to_owned()];
        let nodes = IndexNodes::new(&addresses, Credentials::default()).unwrap();
        let first = nodes.current();
        nodes.failed(&first, &Status::unavailable("x"));
        nodes.failed(&first, &Status::unavailable("x"));
        assert_eq!(nodes.current().position, 1);
        let mut hint = Status::unavailable("x");
        hint.metadata_mut().insert(LEADER_HINT, "127.0.0.1:3".parse().unwrap());
        nodes.failed(&nodes.current(), &hint);
        assert_eq!(nodes.current().address, "127.0.0.1:3");
        assert!(IndexNodes::new(&["http://10.0.0.1:2".to_owned()], Credentials::default()).is_err());
    }
}
