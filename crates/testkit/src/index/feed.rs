//! The mock index's feed, and the load frames that are relayed to all subscribers.

use std::time::Duration;

use cairn_index::codec;
use cairn_proto::v1::{self, feed_frame::Frame};
use futures::stream::{self, BoxStream, StreamExt};
use tonic::{Request, Response, Status, Streaming};

use super::Service;

#[tonic::async_trait]
impl v1::feed_server::Feed for Service {
    type FollowStream = BoxStream<'static, Result<v1::FeedFrame, Status>>;

    async fn retired(&self, _: Request<v1::RetiredRequest>) -> Result<Response<v1::RetiredReply>, Status> {
        Ok(Response::new(v1::RetiredReply {}))
    }

    async fn follow(&self, request: Request<v1::FollowRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let (request, mut world) = (request.into_inner(), self.world.lock());
        let (mut applied_index, digest) = (world.state.applied().0, world.state.digest().0);
        let mut first = Frame::Idle(v1::Idle {});
        if (request.applied_index, request.digest) != (applied_index, digest) {
            let mut bytes = Vec::new();
            codec::encode_snapshot(&world.state, &mut bytes).unwrap();
            first = Frame::Snapshot(v1::SnapshotChunk {
                snapshot_index: applied_index,
                data: bytes.into(),
                last: true,
                digest,
            });
        }
        let later = stream::unfold(world.subscribe(), |mut frames| async {
            let next = tokio::time::timeout(Duration::from_millis(100), frames.recv()).await;
            Some((next.unwrap_or(Some(Frame::Idle(v1::Idle {})))?, frames))
        });
        let node = self.node.clone();
        node.lock().follows.push(request);
        let closed = node.lock().closing.clone().cancelled_owned();
        let frames = stream::iter([first]).chain(later).map(move |frame| {
            applied_index += u64::from(matches!(frame, Frame::Entries(_)));
            Ok(v1::FeedFrame {
                applied_index,
                quorum_age_ms: node.lock().quorum_age_ms,
                is_behind: false,
                frame: Some(frame),
            })
        });
        Ok(Response::new(frames.take_until(closed).boxed()))
    }

    async fn members(&self, _: Request<v1::MembersRequest>) -> Result<Response<v1::MembersReply>, Status> {
        let member = |id, role: &str, applied_index| v1::Member {
            id,
            address: format!("127.0.0.{id}:7400"),
            role: role.into(),
            term: 3,
            applied_index,
            ..v1::Member::default()
        };
        let applied = self.world.lock().state.applied().0;
        let members = vec![member(1, "leader", applied), member(2, "unreachable", 0)];
        Ok(Response::new(v1::MembersReply { members }))
    }

    async fn overlap(&self, _: Request<v1::OverlapRequest>) -> Result<Response<v1::OverlapReply>, Status> {
        Err(Status::unimplemented("not used by routers"))
    }
}

#[tonic::async_trait]
impl v1::soft_server::Soft for Service {
    async fn publish(&self, request: Request<Streaming<v1::SoftFrames>>) -> Result<Response<v1::PublishReply>, Status> {
        let (mut messages, closing) = (request.into_inner(), self.node.lock().closing.clone());
        while let Some(Ok(Some(message))) = closing.run_until_cancelled(messages.message()).await {
            if self.node.lock().cut_off {
                continue;
            }
            let mut world = self.world.lock();
            for frame in &message.frames {
                if let Some(v1::soft_frame::Frame::Load(load)) = &frame.frame {
                    world.loads.insert(load.source.clone(), load.clone());
                }
            }
            world.send(&Frame::Soft(message));
        }
        Err(Status::unavailable("closed"))
    }
}
