//! The members of the index, as reported by an index node.

use std::time::{Duration, Instant};

use cairn_checks::Fault;
use cairn_net::security::AuthChannel;
use cairn_proto::v1;
use cairn_proto::v1::feed_client::FeedClient;
use serde_json::{Value, json};

use crate::operator::{Operator, findings};
use crate::pages::finding::Finding;

/// Largest age of the list.
pub(super) const MAX_AGE: Duration = Duration::from_secs(2);
/// Longest wait for one node.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of nodes to query.
const NODES_MAX: usize = 3;

/// All members with their lag, or why the members aren't known. Simultaneous requests wait for the same answer.
pub(super) async fn to_json(operator: &Operator) -> Value {
    let mut last = operator.recent.members.lock().await;
    if let Some((read, value)) = &*last
        && read.elapsed() < MAX_AGE
    {
        return value.clone();
    }
    let value = match read(operator).await {
        Ok(members) => rows(&members),
        Err(error) => json!({ "members": [], "error": error }),
    };
    *last = Some((Instant::now(), value.clone()));
    value
}

/// Queries the node whose feed the view follows, then others.
async fn read(operator: &Operator) -> Result<Vec<v1::Member>, String> {
    let current = operator.cluster.view().node();
    let configured = operator.config.index.iter().filter(|node| **node != current);
    let nodes = Some(&current)
        .filter(|node| !node.is_empty())
        .into_iter()
        .chain(configured);
    let mut problem = "this router has no index".to_owned();
    for node in nodes.take(NODES_MAX) {
        let channel = match operator.auth.credentials().client_channel(node) {
            Ok(channel) => channel,
            Err(error) => {
                problem = error.to_string();
                continue;
            }
        };
        let mut client: FeedClient<AuthChannel> = FeedClient::new(channel);
        match tokio::time::timeout(TIMEOUT, client.members(v1::MembersRequest {})).await {
            Ok(Ok(reply)) => return Ok(reply.into_inner().members),
            Ok(Err(status)) => problem = format!("index node {node}: {}", status.message()),
            Err(_) => problem = format!("index node {node} didn't reply within {} s", TIMEOUT.as_secs()),
        }
    }
    Err(problem)
}

fn rows(members: &[v1::Member]) -> Value {
    let newest = members.iter().map(|member| member.applied_index).max().unwrap_or(0);
    let row = |member: &v1::Member| {
        // A member that doesn't respond has no index.
        let known = member.applied_index > 0;
        json!({
            "id": member.id,
            "address": member.address,
            "role": member.role,
            "term": member.term,
            "applied_index": member.applied_index,
            "lag": known.then(|| newest - member.applied_index),
            "log_bytes": member.log_bytes,
            "disk_alarm": (!member.disk_alarm.is_empty()).then_some(&member.disk_alarm),
        })
    };
    let has_leader = members.iter().any(|member| member.role == "leader");
    let findings = members.iter().filter_map(|member| {
        let fault = Fault::of_index_node(member.id, &member.role, member.term, &member.disk_alarm, has_leader)?;
        let place = format!("Index node {} ({})", member.id, member.address);
        Some(Finding::from(findings::error_of(fault, place)))
    });
    json!({ "members": members.iter().map(row).collect::<Value>(), "findings": Vec::from_iter(findings), "error": null })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_counted_from_the_newest_member() {
        let member = |id, applied_index| v1::Member {
            id,
            applied_index,
            ..v1::Member::default()
        };
        let value = rows(&[member(1, 90), member(2, 100), member(3, 0)]);
        let lags: Vec<&Value> = value["members"].as_array().unwrap().iter().map(|m| &m["lag"]).collect();
        assert_eq!(lags, [&json!(10), &json!(0), &Value::Null]);
    }
}
