//! Counts the index nodes against the majority that each write needs.

use cairn_net::security::AuthChannel;
use cairn_proto::limits::MESSAGE_BYTES_MAX;
use cairn_proto::v1::admin_client::AdminClient;
use cairn_proto::v1::{Member, StatusReply, StatusRequest};

use super::REPLY_TIMEOUT;

/// The nodes that vote. A node that is down counts as one, because only it could say otherwise.
pub(super) fn voters(status: &StatusReply) -> Vec<&Member> {
    let votes = |member: &&Member| !["learner", "removed"].contains(&member.role.as_str());
    status.members.iter().filter(votes).collect()
}

pub(super) fn needed(voters: usize) -> usize {
    voters / 2 + 1
}

/// Whether a voter takes part in writes.
pub(super) fn works(member: &Member) -> bool {
    ["leader", "follower", "candidate"].contains(&member.role.as_str()) && member.disk_alarm.is_empty()
}

/// The problem and its remedy, if the node at this channel knows that too few nodes work.
pub(super) async fn lost_at(channel: AuthChannel) -> Option<String> {
    let mut admin = AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let reply = tokio::time::timeout(REPLY_TIMEOUT, admin.status(StatusRequest {})).await;
    let status = reply.ok()?.ok()?.into_inner();

    let voters = voters(&status);
    let down = Vec::from_iter(
        voters
            .iter()
            .filter(|member| !works(member))
            .map(|member| member.address.as_str()),
    );
    let (all, working) = (voters.len(), voters.len() - down.len());
    (all > 1 && working < needed(all)).then(|| {
        format!(
            "the index has lost its majority, so it takes no changes: {working} of {all} nodes work, and {} are \
             needed. Start or repair {}. Routers serve meanwhile, with the keys that they have",
            needed(all),
            down.join(" or ")
        )
    })
}
