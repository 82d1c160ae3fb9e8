//! Commits the changes of operators. Each leaves one log line on the leader, and one entry in the history.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cairn_index::{Change, Command, Effect, FeatureLevel, IndexState, RESTORE, Reply};
use cairn_proto::{v1, with_author};
use tonic::{Code, Request, Status};

use crate::node::Node;
use crate::peers::forwarding_failed;

/// Routers that report the same change within this time report one change.
const SAME_CHANGE_MS: u64 = 10_000;
/// Longest wait for a leader that lists a change. It is below [`SAME_CHANGE_MS`], so a retry makes no second entry.
const RECORD_TIMEOUT: Duration = Duration::from_secs(7);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The time in ms since the Unix epoch.
pub(crate) fn now_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    now.as_millis() as u64
}

/// A change that happens now.
pub(crate) fn change(author: &str, action: &str, detail: &str) -> Change {
    Change {
        at_ms: now_ms(),
        author: Change::plain(author),
        action: Change::plain(action),
        detail: Change::plain(detail),
        version: 0,
    }
}

/// Keeps new routers from taking the configuration of a backup.
pub(crate) fn mark_restored(state: &mut IndexState) {
    let number = state.registry().configurations.present_number();
    if number > 0 {
        let command = Command::Operate {
            change: change("", RESTORE, &format!("a backup with version {number}")),
            effect: Effect::None,
        };
        state.apply(state.applied(), &command);
    }
}

/// Writes a change's log line.
pub(crate) fn log(change: &Change) {
    let Change {
        author, action, detail, ..
    } = change;
    tracing::info!(author, action, detail, "an operator has changed the cluster");
}

impl Node {
    /// Whether the cluster has the history and lasting drains. A new cluster doesn't wait for `feature_level_delay_s`, because it
    /// has no release to return to.
    pub(crate) async fn keeps_history(&self) -> Result<bool, Status> {
        self.raise_level_early().await?;
        Ok(self.feature_level() >= FeatureLevel::OPERATIONS)
    }

    /// Commits a change. Returns whether the index has accepted it.
    pub(crate) async fn operate(&self, change: Change, effect: Effect) -> Result<bool, Status> {
        let command = Command::Operate {
            change: change.clone(),
            effect,
        };
        let is_done = self.commit(&command).await?.reply == Reply::Done;
        if is_done {
            log(&change);
        }
        Ok(is_done)
    }

    /// Lists a change that has happened outside of the index's state. This node must lead.
    pub(crate) async fn record_as_leader(&self, change: Change) -> Result<(), Status> {
        // A removed leader still leads for a moment, but would never learn of the commit.
        let view = self.consensus.view();
        if view.member(view.node).is_none_or(|own| !own.voter) {
            return Err(Status::unavailable("this node was removed; retry"));
        }
        if !self.keeps_history().await? {
            log(&change);
            return Ok(());
        }

        let _one_at_a_time = self.changing.lock().await;
        let is_repeated = self.consensus.read(|state| {
            state.registry().history.iter().next_back().is_some_and(|last| {
                (&last.author, &last.action, &last.detail) == (&change.author, &change.action, &change.detail)
                    && change.at_ms < last.at_ms.saturating_add(SAME_CHANGE_MS)
            })
        });
        if !is_repeated {
            self.operate(change, Effect::None).await?;
        }
        Ok(())
    }

    /// Has the leader list a change. If the leader has just removed itself, this waits for the next one.
    pub(crate) async fn record(&self, change: Change) {
        let recording = async {
            loop {
                match self.try_to_record(&change).await {
                    Err(status) if status.code() == Code::Unavailable => tokio::time::sleep(RETRY_INTERVAL).await,
                    result => return result.is_ok(),
                }
            }
        };
        if tokio::time::timeout(RECORD_TIMEOUT, recording).await != Ok(true) {
            log(&change);
            tracing::warn!(
                action = change.action,
                "no leader has confirmed this change, so the history may lack it"
            );
        }
    }

    /// Tries this node, and then the other members.
    async fn try_to_record(&self, change: &Change) -> Result<(), Status> {
        let mut result = Err(Status::unavailable("no leader is known"));
        if self.current_leadership().leads {
            result = self.record_as_leader(change.clone()).await;
        }

        let view = self.consensus.view();
        for member in view.members.iter().filter(|member| member.id != view.node) {
            if result.is_ok() {
                break;
            }
            let request = Request::new(v1::RecordRequest {
                action: change.action.clone(),
                detail: change.detail.clone(),
            });
            let mut client = self.peers.configure(&self.peers.address_of(&member.peer))?;
            let recorded = client.record(with_author(request, &change.author)).await;
            result = recorded.map(drop).map_err(forwarding_failed);
        }
        result
    }
}
