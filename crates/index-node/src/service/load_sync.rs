//! The `Soft` service: receives load reports and reservations.

use cairn_net::security::{Caller, Callers};
use cairn_proto::v1::soft_frame::Frame;
use cairn_proto::{check_soft, v1};
use tonic::{Request, Response, Status, Streaming};

use super::Service;
use crate::metrics::{Metrics, Reason};

#[tonic::async_trait]
impl v1::soft_server::Soft for Service {
    async fn publish(&self, request: Request<Streaming<v1::SoftFrames>>) -> Result<Response<v1::PublishReply>, Status> {
        let callers = request.extensions().get::<Callers>().copied().unwrap_or_default();
        let mut stream = request.into_inner();
        let node = &self.node;
        loop {
            let frames = tokio::select! {
                () = node.stopping.cancelled() => return Err(Status::unavailable("this node is stopping")),
                message = stream.message() => message?,
            };
            let Some(frames) = frames else {
                return Ok(Response::new(v1::PublishReply {}));
            };
            if let Err(error) = check_soft(&frames) {
                Metrics::count(&node.metrics.rejected, "soft_invalid");
                return Err(error.into());
            }
            check_sender(&frames, callers)?;
            let relayed = frames.relayed;
            let counts = node.loads.publish(frames);
            let count = |reason, n: usize| {
                node.metrics
                    .load_frames
                    .get_or_create(&Reason { reason })
                    .inc_by(n as u64);
            };
            count(if relayed { "relayed" } else { "own" }, counts.new);
            count("old", counts.old);
            count("full", counts.full);
        }
    }
}

/// A router's notes make the other routers load adapters, so a GPU host must not send any.
fn check_sender(frames: &v1::SoftFrames, callers: Callers) -> Result<(), Status> {
    let senders = frames.frames.iter().map(|frame| match frame.frame {
        _ if frames.relayed => Caller::IndexNode,
        Some(Frame::Load(_)) | None => Caller::Agent,
        Some(Frame::Router(_) | Frame::Reused(_)) => Caller::Router,
    });
    match senders.into_iter().find(|sender| !callers.has_rights_of(*sender)) {
        Some(sender) => Err(Status::permission_denied(format!(
            "this token doesn't admit such reports; send the token from {}",
            sender.setting()
        ))),
        None => Ok(()),
    }
}
