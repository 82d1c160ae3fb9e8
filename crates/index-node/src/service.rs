//! The gRPC services of an index node.

mod admin;
mod configure;
mod discovery;
mod drain;
mod feed;
mod forward;
mod ingest;
mod load_sync;
mod members;
mod push;
mod raft;
mod shared_stores;
mod status;

use std::pin::Pin;
use std::sync::Arc;

use cairn_index::IndexState;
use cairn_net::security::Credentials;
use cairn_proto::limits::MESSAGE_BYTES_MAX;
use cairn_proto::v1;
use tokio_stream::Stream;
use tonic::Status;
use tonic::transport::server::Router;

use crate::node::Node;
use crate::peers::RAFT_BYTES_MAX;

/// A stream of replies.
type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The implementation of every service.
#[derive(Clone)]
pub(crate) struct Service {
    pub(crate) node: Arc<Node>,
}

/// The error for a request that names a pool which doesn't exist.
fn unknown_pool(state: &IndexState, pool: &str) -> String {
    let known: Vec<&str> = state.registry().pools.keys().take(16).map(String::as_str).collect();
    format!("no pool `{pool}`; known: {}", known.join(", "))
}

/// Adds all services to a server. Each checks the token of a call.
pub(crate) fn router(mut server: tonic::transport::Server, node: Arc<Node>, credentials: &Credentials) -> Router {
    let service = Service { node };
    let ingest = v1::ingest_server::IngestServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let feed = v1::feed_server::FeedServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let soft = v1::soft_server::SoftServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let raft = v1::raft_server::RaftServer::new(service.clone()).max_decoding_message_size(RAFT_BYTES_MAX);
    let discovery = v1::discovery_server::DiscoveryServer::new(service.clone());
    let configure =
        v1::configure_server::ConfigureServer::new(service.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let admin = v1::admin_server::AdminServer::new(service);
    server
        .add_service(credentials.guard(ingest))
        .add_service(credentials.guard(feed))
        .add_service(credentials.guard(soft))
        .add_service(credentials.guard(discovery))
        .add_service(credentials.guard(raft))
        .add_service(credentials.guard(configure))
        .add_service(credentials.guard(admin))
}
