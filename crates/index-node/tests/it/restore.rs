//! A subscriber gets a snapshot that is older than the subscriber's state only after following another history.

use cairn_index::FeatureLevel;
use cairn_proto::v1::{self, feed_frame::Frame};
use cairn_testkit::eventually;

use crate::agent::Agent;
use crate::harness::{Cluster, channel};

/// The entry of the snapshot that a subscriber gets whose digest the node doesn't know.
async fn snapshot_for(address: &str, applied_index: u64) -> Result<u64, tonic::Code> {
    let request = v1::FollowRequest {
        applied_index,
        feature_level: FeatureLevel::LATEST.0,
        ..Default::default()
    };
    let reply = v1::feed_client::FeedClient::new(channel(address)).follow(request).await;
    let mut frames = reply.map_err(|status| status.code())?.into_inner();
    match frames.message().await.unwrap().unwrap().frame {
        Some(Frame::Snapshot(chunk)) => Ok(chunk.snapshot_index),
        other => panic!("the feed begins with {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_lags_never_takes_a_subscriber_back() {
    let mut cluster = Cluster::start(3).await;
    let (leader, lagging) = (cluster.address(cluster.leader().await), cluster.follower().await);
    let mut agent = Agent::register(vec![leader.clone()], "a").await;
    let (before, _) = cluster.agree().await;
    // The follower has all that is committed, so this subscriber is from another history.
    let address = cluster.address(lagging);
    eventually("an older snapshot", async || {
        snapshot_for(&address, before + 1_000).await
    })
    .await;

    cluster.stop(lagging).await;
    let reusable = snapshot_for(&leader, 0).await.unwrap();
    agent.push_until(3, 8).await;
    assert!(snapshot_for(&leader, reusable + 1).await.unwrap() > reusable);

    for node in (0..3).filter(|node| *node != lagging) {
        cluster.stop(node).await;
    }
    cluster.restart(lagging).await;
    assert_eq!(
        snapshot_for(&address, reusable + 1).await,
        Err(tonic::Code::Unavailable)
    );
    assert!(
        snapshot_for(&address, 0).await.is_ok(),
        "a new router gets what the node has"
    );
}
