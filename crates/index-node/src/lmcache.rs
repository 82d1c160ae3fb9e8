//! LMCache's coordinator API, so that unmodified LMCache servers report their caches to the index.
//!
//! `server` has the HTTP port. `coordinator` knows the instances, and `events` commits what the events change:
//! `translate` and `stream` compute the changes, without I/O. `link` forwards to the leader. `lookup` answers which
//! stores have a chunk.

mod coordinator;
mod events;
mod link;
mod lookup;
pub mod messages;
mod names;
mod registry;
pub(crate) mod restored;
mod server;
mod stream;
mod translate;

use std::net::SocketAddr;
use std::sync::Arc;

use cairn_blocks::ChunkRule;
use cairn_net::security::Credentials;
use tokio::net::TcpListener;

use crate::node::Node;
use crate::service::Service;
use coordinator::Coordinator;

/// Opens and serves the port until the node stops. Returns the bound address.
pub(crate) async fn start(
    address: SocketAddr,
    rule: ChunkRule,
    node: Arc<Node>,
    credentials: Credentials,
) -> std::io::Result<SocketAddr> {
    let listener = TcpListener::bind(address).await?;
    let address = listener.local_addr()?;
    let stop = node.stopping.clone();
    let coordinator = Coordinator::new(Service { node }, rule);
    tokio::spawn(server::serve(listener, coordinator, credentials, stop));
    Ok(address)
}
