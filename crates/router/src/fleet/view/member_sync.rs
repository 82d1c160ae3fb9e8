//! Learns the members of the index from the node whose feed the view follows.

use cairn_net::security::Credentials;
use cairn_net::{IndexMembers, NotSaved};
use cairn_proto::v1::AddressesRequest;
use cairn_proto::v1::discovery_client::DiscoveryClient;
use cairn_telemetry::ConfigWarning;
use tokio::time::{sleep, timeout};

/// Runs as long as the router. The feed has checked that the node belongs to the router's cluster.
pub(super) async fn run(feed_node: impl Fn() -> String, members: &IndexMembers, credentials: &Credentials) {
    let (mut node, mut client) = (String::new(), None);
    loop {
        sleep(IndexMembers::SYNC_INTERVAL).await;
        if node != feed_node() {
            node = feed_node();
            client = credentials.client_channel(&node).ok().map(DiscoveryClient::new);
        }
        let Some(client) = &mut client else { continue };
        // The feed detects a failed node.
        if let Ok(Ok(reply)) = timeout(IndexMembers::SYNC_INTERVAL, client.addresses(AddressesRequest {})).await {
            match members.learn(&node, &reply.into_inner().addresses).await {
                Ok(()) => ConfigWarning::withdraw("index"),
                Err(error) => ConfigWarning::new("index", error.to_string(), NotSaved::REMEDY)
                    .costly()
                    .report(),
            }
        }
    }
}
