//! Finds out whether a router's view is a state that the index has had.

use std::time::Duration;

use anyhow::Context;
use cairn_index::FeatureLevel;
use cairn_proto::limits::MESSAGE_BYTES_MAX;
use cairn_proto::v1::feed_client::FeedClient;
use cairn_proto::v1::feed_frame::Frame;
use cairn_proto::v1::{FollowRequest, StatusReply};
use cairn_router::pages::status::{Status, View, ViewState};

use super::fleet::Router;
use crate::inspect::IndexAccess;

/// Longest wait for the first frame of the feed, before which a node may have to write a snapshot.
const FRAME_TIMEOUT: Duration = Duration::from_secs(20);
/// A node that has just started can't confirm earlier entries, so one failure proves nothing.
const ATTEMPTS: usize = 2;

/// Whether the router's view differs from the index at the same log entry, or has entries that the index lacks.
pub async fn differs(access: &IndexAccess, index: &StatusReply, router: &Router) -> anyhow::Result<bool> {
    let view = &router.status.view;
    let mut members = index.members.iter();
    if let Some(member) = members.find(|member| view.applied_index == member.applied_index && member.applied_index > 0)
    {
        return Ok(view.digest != member.digest);
    }
    // In a busy cluster, router and index are rarely read at the same entry.
    for _ in 0..ATTEMPTS {
        let Status { view, .. } = access.access.page(&router.url, "status").await?;
        if view.state != ViewState::Current || is_confirmed(access, &view).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Subscribes with the view's entry and digest. A node that had another state there begins with a snapshot.
async fn is_confirmed(access: &IndexAccess, view: &View) -> anyhow::Result<bool> {
    let request = &FollowRequest {
        follower: "cairn doctor".to_owned(),
        applied_index: view.applied_index,
        digest: u64::from_str_radix(&view.digest, 16).context("its status has no digest")?,
        feature_level: FeatureLevel::LATEST.0,
        ..FollowRequest::default()
    };
    let following = access.call_on(|channel| async move {
        let mut feed = FeedClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        feed.follow(request.clone()).await
    });
    let first = tokio::time::timeout(FRAME_TIMEOUT, following.await?.message()).await;
    let first = first
        .context("the index node's feed is silent")??
        .context("the index node closed its feed")?;
    Ok(!matches!(first.frame, Some(Frame::Snapshot(_))))
}
