//! Tells Kubernetes what the removal of each Pod would lose, so that a `ReplicaSet` removes the cheapest Pod.
//!
//! The cost is the prompt tokens that the Pod's engines have lately found in their caches per minute, plus a fixed amount for each
//! open request.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::discovery::kubernetes::{ApiError, EnginePod, PodState, PodWatch, PodWriter};
use crate::load_sync::{EngineUse, LoadPublisher};
use crate::status::StatusBoard;

/// An open request counts like this many reused tokens per minute: a short conversation.
const REQUEST_TOKENS: f64 = 2_000.0;
/// Half-life of past reuse. Most conversations that continue do so within this time.
const HALF_LIFE: Duration = Duration::from_secs(120);
/// Minimum relative change for which a Pod's cost is rewritten. The change must also exceed [`CHANGE_MIN`].
const CHANGE_SHARE: f64 = 0.2;
const CHANGE_MIN: f64 = 500.0;
/// Pause after each write, so that an agent with many Pods sends no burst.
const WRITE_PAUSE: Duration = Duration::from_millis(200);
/// The cost of a Pod that is out of service: below that of a Pod without the annotation, which is 0.
const OUT_OF_SERVICE: i32 = -1;

/// The recent use of one Pod.
struct Recent {
    at: Instant,
    last: EngineUse,
    /// Reused tokens and the minutes observed. Both fade at the same rate.
    tokens: f64,
    minutes: f64,
}

impl Recent {
    fn new(at: Instant, last: EngineUse) -> Self {
        Self {
            at,
            last,
            tokens: 0.0,
            minutes: 0.0,
        }
    }

    /// Takes a later reading, and returns the cost.
    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        reason = "an estimate; the cast saturates"
    )]
    fn cost(&mut self, now: Instant, reading: EngineUse) -> i32 {
        let passed = now.duration_since(self.at);
        // The counter falls when the engine restarts, and the cache is gone then.
        let new = reading.reused_tokens.checked_sub(self.last.reused_tokens);
        let kept = new.map_or(0.0, |_| 0.5_f64.powf(passed.div_duration_f64(HALF_LIFE)));
        self.tokens = self.tokens * kept + new.unwrap_or(reading.reused_tokens) as f64;
        self.minutes = self.minutes * kept + passed.as_secs_f64() / 60.0;
        (self.at, self.last) = (now, reading);
        (self.tokens / self.minutes + reading.requests as f64 * REQUEST_TOKENS) as i32
    }
}

fn is_worth_writing(old: i32, new: i32) -> bool {
    let (from, to) = (f64::from(old), f64::from(new));
    (old < 0) != (new < 0) || (to - from).abs() > (from * CHANGE_SHARE).max(CHANGE_MIN)
}

/// Keeps the annotations of all Pods up to date.
pub struct DeletionCosts {
    pods: PodWriter,
    load: LoadPublisher,
    board: StatusBoard,
    /// By unique id of the Pod.
    recent: BTreeMap<String, Recent>,
    /// Why the last write failed.
    problem: Option<String>,
}

impl DeletionCosts {
    /// Knows nothing of the Pods' use yet.
    #[must_use]
    pub fn new(pods: &PodWatch, load: LoadPublisher, board: StatusBoard) -> Self {
        Self {
            pods: pods.writer(),
            load,
            board,
            recent: BTreeMap::new(),
            problem: None,
        }
    }

    /// Writes to each Pod at most once per `interval`. Never returns.
    pub async fn run(mut self, interval: Duration) {
        loop {
            sleep(interval).await;
            let changes = self.changes(Instant::now());
            if changes.is_empty() {
                continue;
            }
            let problem = self.write(changes).await.err().map(|error| error.to_string());
            if let Some(error) = problem.as_ref().filter(|_| problem != self.problem) {
                tracing::warn!(%error, "can't set the deletion costs of Pods, so a scale-in may remove a busy engine");
            }
            self.problem.clone_from(&problem);
            self.board.deletion_cost_problem(problem);
        }
    }

    /// The Pods whose annotations are out of date, with the new costs. A Pod needs two readings before the cost
    /// changes.
    fn changes(&mut self, now: Instant) -> Vec<(EnginePod, i32)> {
        let (mut before, mut changes) = (std::mem::take(&mut self.recent), Vec::new());
        for pod in self.pods.all() {
            let cost = match pod.state {
                PodState::Draining => OUT_OF_SERVICE,
                PodState::Ready => {
                    let Some(reading) = self.load.use_of(pod.configs().map(|engine| engine.url.as_str())) else {
                        continue;
                    };
                    let Some(mut recent) = before.remove(&pod.uid) else {
                        self.recent.insert(pod.uid, Recent::new(now, reading));
                        continue;
                    };
                    let cost = recent.cost(now, reading);
                    self.recent.insert(pod.uid.clone(), recent);
                    cost
                }
                // Kubernetes removes these first anyway.
                PodState::NotReady | PodState::Terminating | PodState::Ended => continue,
            };
            if is_worth_writing(pod.deletion_cost, cost) {
                changes.push((pod, cost));
            }
        }
        changes
    }

    /// Stops at the first failure, because the other writes would most likely fail too.
    async fn write(&self, changes: Vec<(EnginePod, i32)>) -> Result<(), ApiError> {
        for (pod, cost) in changes {
            self.pods.set_deletion_cost(&pod, cost).await?;
            sleep(WRITE_PAUSE).await;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cost_follows_recent_reuse_and_open_requests() {
        let start = Instant::now();
        let reading = |reused_tokens, requests| EngineUse {
            reused_tokens,
            requests,
        };
        let mut recent = Recent::new(start, reading(9_000_000, 0));
        let mut cost = |minute: u64, reading| recent.cost(start + Duration::from_secs(60 * minute), reading);
        assert_eq!(cost(1, reading(9_060_000, 0)), 60_000, "earlier reuse doesn't count");
        assert!((15_000..35_000).contains(&cost(2, reading(9_060_000, 0))), "a pause");
        assert!(cost(20, reading(9_060_000, 0)) < 100, "the conversations have ended");
        assert!((6_000..6_100).contains(&cost(21, reading(9_060_000, 3))));
        assert!(cost(22, reading(u64::MAX, 0)) == i32::MAX);
        assert_eq!(cost(23, reading(0, 0)), 0, "the engine has restarted");
    }

    #[test]
    fn small_changes_are_not_written() {
        for (old, new, expected) in [
            (0, 0, false),
            (0, 400, false),
            (0, 2_000, true),
            (100_000, 115_000, false),
            (100_000, 75_000, true),
            (0, OUT_OF_SERVICE, true),
            (OUT_OF_SERVICE, OUT_OF_SERVICE, false),
            (OUT_OF_SERVICE, 0, true),
        ] {
            assert_eq!(is_worth_writing(old, new), expected, "{old} to {new}");
        }
    }
}
