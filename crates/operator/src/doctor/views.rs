//! Finds out whether a router's view is a state that the index has had.

use std::time::Duration;

use ::http::Method;
use anyhow::Context;
use bytes::Bytes;
use cairn_index::FeatureLevel;
use cairn_proto::limits::MESSAGE_BYTES_MAX;
use cairn_proto::v1::feed_client::FeedClient;
use cairn_proto::v1::feed_frame::Frame;
use cairn_proto::v1::{FollowRequest, StatusReply};
use serde_json::Value;

use super::fleet::Service;
use crate::inspect::IndexAccess;
use crate::inspect::access::Server;

/// Longest wait for the first frame of the feed, before which a node may have to write a snapshot.
const FRAME_TIMEOUT: Duration = Duration::from_secs(20);
/// A node that has just started can't confirm earlier entries, so one failure proves nothing.
const ATTEMPTS: usize = 2;

/// Whether the router's view differs from the index at the same log entry, or has entries that the index lacks.
pub async fn differs(access: &IndexAccess, index: &StatusReply, router: &Service) -> anyhow::Result<bool> {
    let view = &router.status["view"];
    let mut members = index.members.iter();
    if let Some(member) =
        members.find(|member| view["applied_index"] == member.applied_index && member.applied_index > 0)
    {
        return Ok(view["digest"] != member.digest.as_str());
    }
    // In a busy cluster, router and index are rarely read at the same entry.
    let url = format!("{}/cairn/status", router.url);
    for _ in 0..ATTEMPTS {
        let (status, _) = access
            .access
            .request_dated(Server::Router, Method::GET, &url, Bytes::new())
            .await?;
        if status["view"]["state"] != "current" || is_confirmed(access, &status["view"]).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Subscribes with the view's entry and digest. A node that had another state there begins with a snapshot.
async fn is_confirmed(access: &IndexAccess, view: &Value) -> anyhow::Result<bool> {
    let digest = view["digest"]
        .as_str()
        .and_then(|hex| u64::from_str_radix(hex, 16).ok());
    let request = &FollowRequest {
        follower: "cairn doctor".to_owned(),
        applied_index: view["applied_index"].as_u64().context("its status has no log entry")?,
        digest: digest.context("its status has no digest")?,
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
