//! The `Feed` service: streams to subscribers, and single overlap queries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cairn_blocks::BlockKey;
use cairn_index::{FeatureLevel, Query};
use cairn_proto::{author_of, limits, v1};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use v1::feed_frame::Frame;

use super::{Replies, Service, unknown_pool};
use crate::feature_levels::{Subscribed, Subscribers};
use crate::feed_log::Next;
use crate::history::change;
use crate::load_sync::collect;
use crate::metrics::Metrics;
use crate::node::Node;

/// Interval of heartbeats on an idle feed. The protocol guarantees one at least every 250 ms.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);
/// Size of the commands in one frame, in bytes.
const FRAME_BYTES: usize = 512 << 10;
/// Maximum number of frames that wait for one subscriber.
const FRAMES_QUEUED_MAX: usize = 4;
/// A subscriber that accepts no frame for this long is disconnected.
const SUBSCRIBER_TIMEOUT: Duration = Duration::from_secs(10);
/// Load reports and reservations are collected for this long before being sent.
const LOADS_COLLECT_FOR: Duration = Duration::from_millis(10);
/// Maximum number of load reports and reservations in one feed frame.
const LOADS_PER_FRAME: usize = 1_024;

#[tonic::async_trait]
impl v1::feed_server::Feed for Service {
    type FollowStream = Replies<v1::FeedFrame>;

    async fn members(&self, _request: Request<v1::MembersRequest>) -> Result<Response<v1::MembersReply>, Status> {
        Ok(Response::new(v1::MembersReply {
            members: self.members_status().await,
        }))
    }

    async fn retired(&self, request: Request<v1::RetiredRequest>) -> Result<Response<v1::RetiredReply>, Status> {
        let change = change(&author_of(&request), "retire", &request.get_ref().model);
        self.node.record(change).await;
        Ok(Response::new(v1::RetiredReply {}))
    }

    async fn follow(&self, request: Request<v1::FollowRequest>) -> Result<Response<Self::FollowStream>, Status> {
        let message = request.into_inner();
        if message.follower.len() > limits::NAME_BYTES_MAX {
            return Err(Status::invalid_argument("`follower` is too long; use a shorter name"));
        }
        let cluster = &self.node.config.cluster;
        if !message.cluster.is_empty() && message.cluster != *cluster {
            return Err(Status::failed_precondition(format!(
                "this node belongs to cluster {cluster:?}, but the subscriber expects {:?}; correct its index addresses",
                message.cluster
            )));
        }
        let level = FeatureLevel(message.feature_level);
        let needed = self.node.consensus.read(|state| state.registry().feature_level);
        if level < needed {
            return Err(Status::failed_precondition(format!(
                "this subscriber supports feature level {}, but the cluster uses {}; upgrade the subscriber",
                level.0, needed.0
            )));
        }
        self.reach_subscriber(&message).await?;
        let (frames, stream) = mpsc::channel(FRAMES_QUEUED_MAX);
        let subscriber = Subscriber {
            node: self.node.clone(),
            frames,
            _subscribed: Subscribers::add(&self.node, &message.follower, level),
            name: message.follower,
            position: 0,
            committed: Arc::new(AtomicU64::new(u64::MAX)),
        };
        tokio::spawn(subscriber.run(message.applied_index, message.digest));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn overlap(&self, request: Request<v1::OverlapRequest>) -> Result<Response<v1::OverlapReply>, Status> {
        let message = request.into_inner();
        if message.keys.len() > limits::OVERLAP_KEYS_MAX {
            let (count, max) = (message.keys.len(), limits::OVERLAP_KEYS_MAX);
            return Err(Status::invalid_argument(format!(
                "`keys` has {count} elements and {max} are allowed"
            )));
        }
        let keys: Vec<BlockKey> = message.keys.into_iter().map(BlockKey).collect();
        let quorum_age_ms = self.node.consensus.quorum_age_ms();
        self.node.consensus.read(|state| {
            let Some(pool) = state.registry().pools.get(&message.pool) else {
                return Err(Status::not_found(unknown_pool(state, &message.pool)));
            };
            let query = Query {
                pool: &message.pool,
                keys: &keys,
                prompt_tokens: message.prompt_tokens,
                block_size: pool.spec.block_size,
                chunks: &[],
            };
            let mut found = Vec::new();
            state.overlap(&query, &mut found);
            let workers = found
                .iter()
                .map(|each| v1::WorkerOverlap {
                    worker: each.worker.0,
                    gpu_tokens: each.overlap.gpu,
                    cpu_tokens: each.overlap.cpu,
                    shared_tokens: each.overlap.shared,
                })
                .collect();
            Ok(Response::new(v1::OverlapReply {
                applied_index: state.applied().0,
                quorum_age_ms,
                workers,
            }))
        })
    }
}

impl Service {
    /// Waits until this node has the subscriber's last entry, or knows that the cluster never committed that entry. So
    /// a subscriber gets a snapshot that is older than its state only after following another history (ADR 11).
    async fn reach_subscriber(&self, request: &v1::FollowRequest) -> Result<(), Status> {
        let node = &self.node;
        let is_ahead = || request.applied_index > node.feed.applied();
        if is_ahead() && node.consensus.quorum_age_ms() > node.config.max_read_lag_ms {
            return Err(Status::unavailable(
                "this node is behind the subscriber and has no contact to a majority; use another one",
            ));
        }
        node.catch_up(Some(request.applied_index)).await?;
        if is_ahead() {
            tracing::warn!(
                subscriber = request.follower,
                entry = request.applied_index,
                "a subscriber has entries that this index lacks, as after a restore; sending it the whole index"
            );
        }
        Ok(())
    }
}

/// The stream of one subscriber.
struct Subscriber {
    node: Arc<Node>,
    frames: mpsc::Sender<Result<v1::FeedFrame, Status>>,
    name: String,
    _subscribed: Subscribed,
    /// Log position up to which the subscriber is complete.
    position: u64,
    /// A position that includes all that was committed before the subscription. The maximum until this node knows one.
    committed: Arc<AtomicU64>,
}

/// The end of a stream, with the status that is sent to the subscriber, if any.
struct Disconnect(Option<Status>);

impl Subscriber {
    async fn run(mut self, index: u64, digest: u64) {
        self.node.metrics.subscribers.inc();
        let (node, committed) = (Arc::clone(&self.node), Arc::clone(&self.committed));
        let find_committed = async move {
            while node.catch_up(None).await.is_err() {}
            node.await_version_of_routers().await;
            committed.store(node.feed.applied(), Ordering::Relaxed);
            std::future::pending().await
        };
        let served = tokio::select! {
            served = self.serve(index, digest) => served,
            never = find_committed => never,
        };
        let Disconnect(status) = match served {
            Ok(()) => Disconnect(None),
            Err(end) => end,
        };
        if let Some(status) = status {
            // Doesn't wait: a stalled subscriber would never accept the status.
            let _ = self.frames.try_send(Err(status));
        }
        self.node.metrics.subscribers.dec();
    }

    async fn send(&self, frame: Frame) -> Result<(), Disconnect> {
        let frame = v1::FeedFrame {
            applied_index: self.position,
            quorum_age_ms: self.node.consensus.quorum_age_ms(),
            is_behind: self.position < self.committed.load(Ordering::Relaxed),
            frame: Some(frame),
        };
        match tokio::time::timeout(SUBSCRIBER_TIMEOUT, self.frames.send(Ok(frame))).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(_)) => Err(Disconnect(None)),
            Err(_) => Err(self.disconnect("stalled")),
        }
    }

    /// Ends the stream for a reason that the subscriber can solve by subscribing again.
    fn disconnect(&self, reason: &'static str) -> Disconnect {
        Metrics::count(&self.node.metrics.disconnects, reason);
        tracing::info!(subscriber = self.name, reason, "disconnecting a feed subscriber");
        Disconnect(Some(Status::aborted(format!(
            "disconnected ({reason}): subscribe again from the last applied entry"
        ))))
    }

    async fn serve(&mut self, index: u64, digest: u64) -> Result<(), Disconnect> {
        let node = self.node.clone();
        let epoch = node.feed.epoch();
        let mut applied = node.feed.watch();
        let (known, mut loads) = node.loads.subscribe();
        if index > 0 && node.feed.confirms(index, digest) {
            self.position = index;
        } else {
            let oldest = if index <= node.feed.applied() { index } else { 0 };
            self.send_snapshot(oldest).await?;
        }
        self.send(Frame::Idle(v1::Idle {})).await?;
        for part in known.chunks(LOADS_PER_FRAME) {
            self.send(Frame::Soft(v1::SoftFrames {
                frames: part.to_vec(),
                relayed: true,
            }))
            .await?;
        }
        let mut idle = tokio::time::interval(IDLE_INTERVAL);
        idle.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            applied.borrow_and_update();
            if node.feed.epoch() != epoch {
                return Err(self.disconnect("replaced"));
            }
            loop {
                match node.feed.after(self.position, FRAME_BYTES) {
                    Next::Entries(entries, upto) => {
                        self.position = upto;
                        let entries = entries.into_iter().filter_map(|entry| {
                            entry.command.map(|command| v1::Entry {
                                index: entry.index,
                                command,
                            })
                        });
                        self.send(Frame::Entries(v1::Entries {
                            entries: entries.collect(),
                        }))
                        .await?;
                        idle.reset();
                    }
                    Next::Nothing => break,
                    Next::Evicted => return Err(self.disconnect("behind")),
                }
            }
            tokio::select! {
                () = node.stopping.cancelled() => {
                    return Err(Disconnect(Some(Status::unavailable("this node is stopping; subscribe to another one"))));
                }
                () = self.frames.closed() => return Ok(()),
                changed = applied.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                }
                _ = idle.tick() => self.send(Frame::Idle(v1::Idle {})).await?,
                group = loads.recv() => {
                    let (mut frames, has_missed) = collect(group, &mut loads, LOADS_COLLECT_FOR).await;
                    if has_missed {
                        Metrics::count(&node.metrics.load_frames, "feed_lagged");
                    }
                    frames.retain(|frame| !self.has_sent(frame));
                    for part in frames.chunks(LOADS_PER_FRAME) {
                        self.send(Frame::Soft(v1::SoftFrames { frames: part.to_vec(), relayed: true })).await?;
                    }
                }
            }
        }
    }

    /// Whether a frame is the subscriber's own, which the subscriber would only decode and drop. Notes may come from an
    /// earlier run.
    fn has_sent(&self, frame: &v1::SoftFrame) -> bool {
        let is_own = |router: &v1::RouterFrame| router.router == self.name && router.notes.is_none();
        matches!(&frame.frame, Some(v1::soft_frame::Frame::Router(router)) if is_own(router))
    }

    /// Sends the state at entry `oldest` or later.
    async fn send_snapshot(&mut self, oldest: u64) -> Result<(), Disconnect> {
        let node = self.node.clone();
        let snapshot = node
            .snapshots
            .get(&node.consensus, |index| index >= oldest && node.feed.reaches(index))
            .await;
        let failed = |error: String| Disconnect(Some(Status::internal(format!("can't create a snapshot: {error}"))));
        let snapshot = snapshot.map_err(failed)?;
        node.metrics.snapshots_sent.inc();
        self.position = snapshot.state.index;
        let (mut offset, bytes) = (0, snapshot.state.bytes);
        while offset < bytes {
            let data = snapshot.chunk(offset).await.map_err(failed)?;
            offset += data.len() as u64;
            self.send(Frame::Snapshot(v1::SnapshotChunk {
                snapshot_index: snapshot.state.index,
                data,
                last: offset == bytes,
                digest: snapshot.state.digest,
            }))
            .await?;
        }
        Ok(())
    }
}
