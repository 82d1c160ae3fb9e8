//! Feed subscribers: snapshots, entries, resuming and disconnects.

use std::time::{Duration, Instant};

use cairn_index::{FeatureLevel, IndexState, LogIndex, codec};
use cairn_proto::v1::{self, feed_frame::Frame};
use cairn_testkit::{HANG, assert_contains, bounded, with_frozen_clock};
use tonic::Streaming;

use crate::agent::Agent;
use crate::harness::{Cluster, channel};

/// A copy of the index, built from the feed as routers do.
#[derive(Default)]
pub struct View {
    pub state: IndexState,
    snapshot: Vec<u8>,
    snapshots: usize,
    loads: Vec<v1::SoftFrame>,
}

pub async fn follow(address: &str, applied_index: u64, digest: u64) -> Streaming<v1::FeedFrame> {
    let mut client = v1::feed_client::FeedClient::new(channel(address));
    let request = v1::FollowRequest {
        follower: "test".to_owned(),
        applied_index,
        digest,
        feature_level: FeatureLevel::LATEST.0,
        ..Default::default()
    };
    client.follow(request).await.unwrap().into_inner()
}

impl View {
    fn take(&mut self, frame: v1::FeedFrame) {
        match frame.frame.unwrap() {
            Frame::Snapshot(chunk) => {
                self.snapshot.extend_from_slice(&chunk.data);
                if chunk.last {
                    self.state = codec::decode_snapshot(self.snapshot.as_slice()).unwrap();
                    assert_eq!(self.state.digest().0, chunk.digest);
                    assert_eq!(self.state.applied().0, chunk.snapshot_index);
                    self.snapshot.clear();
                    self.snapshots += 1;
                }
            }
            Frame::Entries(entries) => {
                for entry in entries.entries {
                    assert!(entry.index > self.state.applied().0, "entries arrive in log order");
                    self.state
                        .apply(LogIndex(entry.index), &codec::decode_command(&entry.command).unwrap());
                }
                self.state.skip_to(LogIndex(frame.applied_index));
            }
            Frame::Soft(soft) => self.loads.extend(soft.frames),
            Frame::Idle(_) => self.state.skip_to(LogIndex(frame.applied_index)),
        }
    }

    pub async fn reach(&mut self, stream: &mut Streaming<v1::FeedFrame>, index: u64) {
        let begun = Instant::now();
        while self.state.applied().0 < index {
            assert!(begun.elapsed() < HANG);
            self.take(stream.message().await.unwrap().unwrap());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn view_equals_the_index_and_resumes_without_snapshot() {
    let cluster = Cluster::start(3).await;
    let all: Vec<String> = (0..3).map(|i| cluster.address(i)).collect();
    let mut agent = Agent::register(all.clone(), "a").await;
    agent.push_until(10, 8).await;
    let mut views = Vec::new();
    for address in &all {
        views.push((View::default(), follow(address, 0, 0).await));
    }
    agent.push_until(30, 8).await;
    let (index, digest) = cluster.agree().await;
    for (view, stream) in &mut views {
        view.reach(stream, index).await;
        assert_eq!(format!("{:016x}", view.state.digest().0), digest, "INV-02");
        assert_eq!(view.snapshots, 1);
    }
    // Resuming at another node transfers only entries.
    let (mut view, _) = views.remove(0);
    let mut stream = follow(&all[1], view.state.applied().0, view.state.digest().0).await;
    agent.push_until(40, 8).await;
    let (index, digest) = cluster.agree().await;
    view.reach(&mut stream, index).await;
    assert_eq!((view.snapshots, format!("{:016x}", view.state.digest().0)), (1, digest));
    // A wrong digest causes a snapshot.
    let mut stream = follow(&all[1], view.state.applied().0, view.state.digest().0 ^ 1).await;
    let mut other = View::default();
    other.reach(&mut stream, index).await;
    assert_eq!(other.snapshots, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_feed_sends_heartbeats_with_the_quorum_age() {
    let cluster = Cluster::start(3).await;
    for i in 0..3 {
        let mut stream = follow(&cluster.address(i), 0, 0).await;
        // Nothing is written, so all frames after the snapshot are heartbeats. A slow machine may delay some.
        let (mut heartbeats, mut recent) = (0, 0);
        while heartbeats < 12 || recent < 6 {
            let frame = bounded("a heartbeat", stream.message()).await.unwrap().unwrap();
            heartbeats += 1;
            recent += u32::from(frame.quorum_age_ms < 1_000);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscriber_of_another_cluster_is_rejected() {
    let cluster = Cluster::start(1).await;
    let mut client = v1::feed_client::FeedClient::new(channel(&cluster.address(0)));
    let request = v1::FollowRequest {
        cluster: "other".to_owned(),
        ..Default::default()
    };
    let status = client.follow(request).await.unwrap_err();
    assert_contains!(status.message(), "\"test\"", "\"other\"");
    let overlap = v1::OverlapRequest {
        pool: "nopool".to_owned(),
        ..Default::default()
    };
    assert_eq!(client.overlap(overlap).await.unwrap_err().code(), tonic::Code::NotFound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; `cargo xtask verify` runs it"]
async fn stalled_subscriber_does_not_delay_others() {
    let cluster = Cluster::start(1).await;
    let address = cluster.address(0);
    let mut agent = Agent::register(vec![address.clone()], "a").await;
    let stalled = follow(&address, 0, 0).await;
    // 15 MiB of changes, more than the buffers of a connection.
    agent.push_until(240, 8_000).await;
    let mut view = View::default();
    let mut stream = follow(&address, 0, 0).await;
    let (index, digest) = cluster.agree().await;
    view.reach(&mut stream, index).await;
    assert_eq!(format!("{:016x}", view.state.digest().0), digest);
    drop(stalled);
}

#[tokio::test]
async fn idle_feed_sends_a_heartbeat_every_250_ms() {
    let cluster = Cluster::start(1).await;
    let mut stream = follow(&cluster.address(0), 0, 0).await;
    let heartbeats = async {
        for _ in 0..40 {
            tokio::time::advance(Duration::from_millis(250)).await;
            stream.message().await.unwrap().unwrap();
        }
    };
    with_frozen_clock("a heartbeat", heartbeats).await;
}

#[tokio::test]
async fn stopping_node_ends_feeds_with_a_status() {
    let mut cluster = Cluster::start(1).await;
    let mut stream = follow(&cluster.address(0), 0, 0).await;
    stream.message().await.unwrap().unwrap();
    let ended = with_frozen_clock("the stream ends without a timeout", async {
        loop {
            match stream.message().await {
                Ok(frame) => assert!(frame.is_some(), "the stream ended without a status"),
                Err(status) => break status,
            }
        }
    });
    let (status, ()) = tokio::join!(ended, cluster.stop(0));
    assert_contains!(status.message(), "stopping");
}
