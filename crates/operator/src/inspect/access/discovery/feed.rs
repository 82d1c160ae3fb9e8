//! Hears the routers' addresses in the feed of the index.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail};
use cairn_index::FeatureLevel;
use cairn_proto::limits::MESSAGE_BYTES_MAX;
use cairn_proto::v1::feed_client::FeedClient;
use cairn_proto::v1::{FollowRequest, StatusReply, feed_frame, soft_frame};

use crate::inspect::IndexAccess;

/// Each router sends its address every two seconds.
const LISTEN_FOR: Duration = Duration::from_millis(2_500);

/// The URL of the index, and the URL of each router by name. A router's URL is empty if the router has sent none.
pub(super) async fn routers(
    index: &IndexAccess,
    status: &StatusReply,
) -> anyhow::Result<(String, BTreeMap<String, String>)> {
    // A subscriber that names a state of the index gets no snapshot.
    let member = status.members.iter().find(|member| member.id == status.node);
    let member = member.context("its status lacks the node itself")?;
    let request = &FollowRequest {
        follower: "cairn command".to_owned(),
        applied_index: member.applied_index,
        digest: u64::from_str_radix(&member.digest, 16).context("its status has no digest")?,
        feature_level: FeatureLevel::LATEST.0,
        ..FollowRequest::default()
    };
    let following = index.call_on(|channel| async move {
        let mut feed = FeedClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        feed.follow(request.clone()).await
    });
    let mut feed = following.await?;
    let end = tokio::time::Instant::now() + LISTEN_FOR;
    let mut routers = BTreeMap::<String, String>::new();
    while let Ok(message) = tokio::time::timeout_at(end, feed.message()).await {
        let frames = match message?.context("the node closed its feed")?.frame {
            Some(feed_frame::Frame::Soft(soft)) => soft.frames,
            Some(feed_frame::Frame::Snapshot(_)) => bail!("the node has just restarted"),
            Some(feed_frame::Frame::Entries(_) | feed_frame::Frame::Idle(_)) | None => continue,
        };
        for frame in frames {
            if let Some(soft_frame::Frame::Router(router)) = frame.frame {
                let url = routers.entry(router.router).or_default();
                if let Some(notes) = router.notes {
                    *url = notes.url;
                }
            }
        }
    }
    // TLS settings decide whether the nodes use TLS, not the scheme.
    let scheme = index.access.security()?.tls_ca_file.map_or("http", |_| "https");
    let address = index.addresses().await?.first().map_or("", String::as_str);
    let address = address.rsplit("://").next().unwrap_or_default();
    Ok((format!("{scheme}://{address}"), routers))
}
