//! Forwards push streams to the leader.

use cairn_proto::v1;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status, Streaming};

use super::{Replies, Service};
use crate::leadership::Leadership;
use crate::peers::{forwarded, forwarding_failed};

impl Service {
    /// Forwards a push stream to the leader. Ends the stream with UNAVAILABLE when leadership changes.
    ///
    /// The agent then sends everything after the last acknowledgement again. The index ignores duplicates by sequence
    /// number.
    pub(super) async fn forward_push(
        &self,
        address: &str,
        requests: Streaming<v1::PushRequest>,
    ) -> Result<Response<Replies<v1::PushReply>>, Status> {
        let node = self.node.clone();
        let initial = node.current_leadership();
        let mut client = node.peers.ingest(address)?;
        // An error of the agent's stream ends the forwarded stream. The leader then ends the replies.
        let requests = requests.map_while(Result::ok);
        let replies = client.push(forwarded(requests)).await;
        let replies = replies.map_err(forwarding_failed)?.into_inner();
        let leadership = node.leadership.clone();
        let changed = leadership_changed(leadership, initial, node.stopping.clone());
        let stream = forward_replies(replies, changed);
        Ok(Response::new(Box::pin(stream)))
    }
}

/// Waits until the leader differs from the leader in `initial`. Returns the status that ends streams which depend on
/// the old leader.
pub(super) async fn leadership_changed(
    mut leadership: tokio::sync::watch::Receiver<Leadership>,
    initial: Leadership,
    stopping: CancellationToken,
) -> Status {
    let changed =
        leadership.wait_for(|now| now.leader != initial.leader || now.leads != initial.leads || now.stopped.is_some());
    tokio::select! {
        () = stopping.cancelled() => Status::unavailable("this node is stopping; use another one"),
        now = changed => match now {
            Ok(now) => now.unavailable("leadership changed; resend everything after the last acknowledgement"),
            Err(_) => Status::unavailable("this node has stopped"),
        },
    }
}

/// Forwards the leader's replies until the stream ends or `changed` completes.
fn forward_replies(
    mut replies: Streaming<v1::PushReply>,
    changed: impl Future<Output = Status> + Send + 'static,
) -> impl tokio_stream::Stream<Item = Result<v1::PushReply, Status>> + Send {
    let (sender, receiver) = tokio::sync::mpsc::channel(16);
    tokio::spawn(async move {
        tokio::pin!(changed);
        loop {
            let next = tokio::select! {
                status = &mut changed => Err(status),
                message = replies.message() => match message {
                    Ok(Some(reply)) => Ok(reply),
                    Ok(None) => return,
                    Err(status) => Err(forwarding_failed(status)),
                },
                () = sender.closed() => return,
            };
            let last = next.is_err();
            if sender.send(next).await.is_err() || last {
                return;
            }
        }
    });
    tokio_stream::wrappers::ReceiverStream::new(receiver)
}
