//! The index nodes known to the agent. The agent uses one node at a time and switches after a failure.

use std::path::Path;
use std::sync::Arc;

use cairn_net::security::{AuthChannel, Credentials, SecurityError};
use cairn_net::{IndexMembers, NotSaved};
use cairn_proto::limits::MESSAGE_BYTES_MAX;
use cairn_proto::v1::AddressesRequest;
use cairn_proto::v1::discovery_client::DiscoveryClient;
use cairn_proto::v1::ingest_client::IngestClient;
use cairn_proto::v1::soft_client::SoftClient;
use cairn_telemetry::ConfigWarning;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::Status;

/// gRPC metadata key with which a node names the leader's address in an error.
const LEADER_HINT: &str = "cairn-leader";

/// All known nodes and the current node, shared by all connections to the index.
pub struct IndexNodes {
    credentials: Credentials,
    members: IndexMembers,
    current: watch::Sender<IndexNode>,
}

/// The node that was current when [`IndexNodes::current`] was called.
#[derive(Clone)]
pub struct IndexNode {
    /// Position in the list of members when the node became current.
    position: usize,
    /// Address, as configured or as `host:port`.
    pub address: String,
    channel: AuthChannel,
}

impl IndexNodes {
    /// Starts with the first address, and also knows the members that are saved in `data_dir`.
    ///
    /// # Errors
    /// When an address is invalid, or needs a token or TLS that isn't configured.
    pub fn new(addresses: &[String], credentials: Credentials, data_dir: &Path) -> Result<Self, SecurityError> {
        for address in addresses {
            credentials.check_address(address)?;
        }
        let members = IndexMembers::open(addresses, credentials.clone(), data_dir);
        Ok(Self {
            current: watch::Sender::new(IndexNode::new(0, &members, &credentials)?),
            credentials,
            members,
        })
    }

    /// The current node.
    #[must_use]
    pub fn current(&self) -> IndexNode {
        self.current.borrow().clone()
    }

    /// The addresses of all known nodes.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.members.all()
    }

    /// Reports a failed call to `node`. The current node becomes the leader that `status` names, otherwise the next
    /// node in the list.
    pub fn failed(&self, node: &IndexNode, status: &Status) {
        let hint = status.metadata().get(LEADER_HINT);
        let leader = hint.and_then(|hint| self.members.add_leader(hint.to_str().ok()?));
        let position = leader.unwrap_or((node.position + 1) % self.members.count());
        // All addresses in the list have passed the channel's checks.
        let Ok(next) = IndexNode::new(position, &self.members, &self.credentials) else {
            return;
        };
        // If another task has already switched, that choice stays.
        self.current.send_if_modified(|current| {
            let switches = current.is(node) && !next.is(node);
            if switches {
                *current = next;
            }
            switches
        });
    }

    /// Waits until another node than `node` is current.
    pub async fn switched_from(&self, node: &IndexNode) {
        // The sender lives as long as `self`, so this can't fail.
        let _ = self.current.subscribe().wait_for(|current| !current.is(node)).await;
    }

    /// Learns the members from the current node, for as long as the agent runs.
    pub async fn sync_members(self: Arc<Self>) {
        loop {
            let node = self.current();
            let mut client = DiscoveryClient::new(node.channel);
            // The streams detect a failed node.
            if let Ok(Ok(reply)) = timeout(IndexMembers::SYNC_INTERVAL, client.addresses(AddressesRequest {})).await {
                match self.members.learn(&node.address, &reply.into_inner().addresses).await {
                    Ok(()) => ConfigWarning::withdraw("index"),
                    Err(error) => ConfigWarning::new("index", error.to_string(), NotSaved::REMEDY)
                        .costly()
                        .report(),
                }
            }
            sleep(IndexMembers::SYNC_INTERVAL).await;
        }
    }
}

impl IndexNode {
    /// The channel connects on first use.
    fn new(position: usize, members: &IndexMembers, credentials: &Credentials) -> Result<Self, SecurityError> {
        let address = members.nth(position);
        let channel = credentials.client_channel(&address)?;
        Ok(Self {
            position,
            address,
            channel,
        })
    }

    fn is(&self, other: &Self) -> bool {
        self.position == other.position && self.address == other.address
    }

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
        let nodes = IndexNodes::new(&addresses, Credentials::default(), Path::new("")).unwrap();
        let first = nodes.current();
        nodes.failed(&first, &Status::unavailable("x"));
        nodes.failed(&first, &Status::unavailable("x"));
        assert_eq!(nodes.current().position, 1);
        let mut hint = Status::unavailable("x");
        hint.metadata_mut().insert(LEADER_HINT, "127.0.0.1:3".parse().unwrap());
        nodes.failed(&nodes.current(), &hint);
        assert_eq!(nodes.current().address, "127.0.0.1:3");
        assert!(IndexNodes::new(&["http://10.0.0.1:2".to_owned()], Credentials::default(), Path::new("")).is_err());
    }
}
