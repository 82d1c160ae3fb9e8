//! Sends load reports and reservations from clients of this node to every other node. The other nodes don't relay the
//! frames again.

use std::collections::HashMap;
use std::sync::Weak;
use std::time::Duration;

use cairn_proto::v1::{SoftFrame, SoftFrames};
use tokio::sync::broadcast::{self, error::RecvError};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;

use crate::load_sync::Group;
use crate::metrics::Metrics;
use crate::node::Node;
use crate::peers::Peers;

/// How often the relays are adapted to the membership.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Frames are collected for this long before being sent in one message.
const COLLECT_FOR: Duration = Duration::from_millis(5);
/// Maximum number of frames in one message.
const FRAMES_MAX: usize = 1_024;
/// Maximum number of messages that wait for one node.
const QUEUE_MAX: usize = 16;
/// Time until a failed relay connects again.
const RETRY_AFTER: Duration = Duration::from_millis(300);

/// Runs one relay for each other member until the node stops. Also drops expired frames and snapshots, and resizes the feed's
/// buffer.
pub(crate) async fn run(node: Weak<Node>) {
    let mut relays: HashMap<String, JoinHandle<()>> = HashMap::new();
    loop {
        let Some(node) = node.upgrade() else { break };
        if node.stopping.is_cancelled() {
            break;
        }
        node.forget_gone_routers();
        node.loads.expire();
        node.snapshots.expire().await;
        node.feed.resize_for(node.source_and_block_counts().1);
        let view = node.consensus.view();
        let others: Vec<String> = view
            .members
            .iter()
            .filter(|member| member.id != view.node)
            .map(|member| member.peer.address.clone())
            .collect();
        relays.retain(|address, task| {
            let is_member = others.contains(address);
            if !is_member {
                task.abort();
            }
            is_member
        });
        for address in others {
            relays.entry(address.clone()).or_insert_with(|| {
                tokio::spawn(relay(
                    node.peers.clone(),
                    address,
                    node.loads.subscribe_own(),
                    node.metrics.clone(),
                ))
            });
        }
        let stopping = node.stopping.clone();
        drop(node);
        tokio::select! {
            () = stopping.cancelled() => break,
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
    for task in relays.into_values() {
        task.abort();
    }
}

async fn relay(peers: Peers, address: String, mut frames: broadcast::Receiver<Group>, metrics: Metrics) {
    let mut reachable = true;
    loop {
        let Ok(mut client) = peers.load_sync(&address) else {
            return;
        };
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        let mut call = Box::pin(async move { client.publish(ReceiverStream::new(receiver)).await });
        let ended = loop {
            tokio::select! {
                result = &mut call => break result.map(|_| ()),
                group = collect(&mut frames, &metrics) => match group {
                    Some(frames) => {
                        // A slow node misses frames. The next frames of the same senders make up for that.
                        for part in frames.chunks(FRAMES_MAX) {
                            let part = SoftFrames { frames: part.to_vec(), relayed: true };
                            if sender.try_send(part).is_err() {
                                Metrics::count(&metrics.load_frames, "relay_full");
                            }
                        }
                    }
                    None => return,
                },
            }
        };
        if let (Err(status), true) = (&ended, reachable) {
            tracing::info!(
                address,
                message = status.message(),
                "can't send load reports to another node; retrying"
            );
        }
        reachable = ended.is_ok();
        tokio::time::sleep(RETRY_AFTER).await;
        // Frames from before the pause are outdated.
        frames = frames.resubscribe();
    }
}

/// Collects the next frames for a few milliseconds; `None` when the node stops.
async fn collect(frames: &mut broadcast::Receiver<Group>, metrics: &Metrics) -> Option<Vec<SoftFrame>> {
    let first = frames.recv().await;
    if matches!(first, Err(RecvError::Closed)) {
        return None;
    }
    let (all, has_missed) = crate::load_sync::collect(first, frames, COLLECT_FOR).await;
    if has_missed {
        Metrics::count(&metrics.load_frames, "relay_lagged");
    }
    Some(all)
}
