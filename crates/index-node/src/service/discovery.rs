//! The `Discovery` service: names the members to agents and routers.

use cairn_proto::v1;
use tonic::{Request, Response, Status};

use super::Service;

#[tonic::async_trait]
impl v1::discovery_server::Discovery for Service {
    async fn addresses(&self, _: Request<v1::AddressesRequest>) -> Result<Response<v1::AddressesReply>, Status> {
        let (node, view) = (&self.node, self.node.consensus.view());
        // Callers replace their list, so a node that was removed or is cut off must not send an outdated one.
        if view.member(view.node).is_none() || node.consensus.quorum_age_ms() > node.config.max_read_lag_ms {
            return Err(Status::unavailable("this node has no contact with a quorum"));
        }
        let addresses = view.members.into_iter().map(|member| member.peer.address).collect();
        Ok(Response::new(v1::AddressesReply { addresses }))
    }
}
