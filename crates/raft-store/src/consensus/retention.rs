//! Decides when a snapshot is taken and how much log is kept.

use std::collections::VecDeque;
use std::sync::Weak;
use std::time::{Duration, Instant};

use super::{Inner, RunState};
use crate::types::LogId;

/// The schedule of snapshots and log purges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// A snapshot is taken after this many bytes of log.
    pub snapshot_after_bytes: u64,
    /// A snapshot is taken after this many entries.
    pub snapshot_after_entries: u64,
    /// How long the log is kept, so that a member can catch up from the log after a short outage. Otherwise, every
    /// restart of a member causes a snapshot transfer.
    pub keep_log_for: Duration,
    /// Above this size in bytes, the oldest log is purged even if newer than `keep_log_for`.
    pub keep_log_bytes_max: u64,
    /// How often the schedule is checked.
    pub check_every: Duration,
    /// A snapshot is requested again if there is none this long after the last request.
    pub retry_after: Duration,
}

impl Default for Retention {
    fn default() -> Self {
        Self {
            snapshot_after_bytes: 256 << 20,
            snapshot_after_entries: 20_000,
            keep_log_for: Duration::from_secs(90),
            keep_log_bytes_max: 1 << 30,
            check_every: Duration::from_secs(1),
            retry_after: Duration::from_secs(10),
        }
    }
}

/// Applied entries and appended bytes at one moment.
struct Sample {
    at: Instant,
    applied: u64,
    appended: u64,
}

/// The last entry to purge: covered by the snapshot, and old enough or beyond the size limit.
fn purge_upto(samples: &VecDeque<Sample>, retention: &Retention, now: Instant, appended: u64, snapshot: u64) -> u64 {
    let old = samples.iter().take_while(|sample| {
        now.duration_since(sample.at) >= retention.keep_log_for
            || appended - sample.appended > retention.keep_log_bytes_max
    });
    old.last().map_or(0, |sample| sample.applied.min(snapshot))
}

/// What the schedule knows about the log since it was opened.
#[derive(Default)]
struct History {
    samples: VecDeque<Sample>,
    /// Position of the newest snapshot, and the bytes appended when that snapshot was first seen.
    at_snapshot: (u64, u64),
    requested: Option<Instant>,
}

/// Checks the schedule until Raft ends for good or the member is dropped.
pub(super) async fn run(retention: Retention, member: Weak<Inner>) {
    let mut history = History::default();
    loop {
        tokio::time::sleep(retention.check_every).await;
        let Some(inner) = member.upgrade() else { return };
        let state = inner.run_state.borrow().clone();
        match state {
            RunState::Running => check(&retention, &inner, &mut history).await,
            // The log will be opened again, and the byte count restarts at 0.
            RunState::DiskFull(_) => history = History::default(),
            RunState::Stopped(_) => return,
        }
    }
}

/// Requests the snapshot or purge that is due. A request fails only if Raft has just ended.
async fn check(retention: &Retention, inner: &Inner, history: &mut History) {
    let raft = inner.raft();
    let (applied, snapshot, purged) = {
        let metrics = raft.metrics();
        let metrics = metrics.borrow();
        let index = |id: &Option<LogId>| id.map_or(0, |id| id.index);
        (
            index(&metrics.last_applied),
            index(&metrics.snapshot),
            index(&metrics.purged),
        )
    };
    let Some(appended) = inner.core.read().log.as_ref().map(|log| log.appended_bytes()) else {
        return;
    };
    let now = Instant::now();
    let samples = &mut history.samples;
    samples.push_back(Sample {
        at: now,
        applied,
        appended,
    });
    if snapshot != history.at_snapshot.0 {
        history.at_snapshot = (snapshot, appended);
        history.requested = None;
    }
    let due = appended - history.at_snapshot.1 >= retention.snapshot_after_bytes
        || applied.saturating_sub(snapshot) >= retention.snapshot_after_entries;
    let waiting = history
        .requested
        .is_some_and(|at| now.duration_since(at) < retention.retry_after);
    if due && !waiting && applied > snapshot {
        history.requested = Some(now);
        let _ = raft.trigger().snapshot().await;
    }
    let upto = purge_upto(samples, retention, now, appended, snapshot);
    if upto > purged {
        let _ = raft.trigger().purge_log(upto).await;
    }
    // Of the samples up to the purge position, only the last is needed.
    while samples.len() > 2 && samples[1].applied <= upto {
        samples.pop_front();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(list: &[(u64, u64, u64)], start: Instant) -> VecDeque<Sample> {
        let sample = |&(s, applied, appended): &(u64, u64, u64)| Sample {
            at: start + Duration::from_secs(s),
            applied,
            appended,
        };
        list.iter().map(sample).collect()
    }

    #[test]
    fn newer_log_is_kept_up_to_the_size_limit() {
        let start = Instant::now();
        let retention = Retention {
            keep_log_for: Duration::from_secs(60),
            keep_log_bytes_max: 100,
            ..Default::default()
        };
        let history = samples(&[(0, 10, 0), (30, 20, 10), (70, 30, 20), (90, 40, 30)], start);
        let now = start + Duration::from_secs(100);
        let check = |appended, snapshot| purge_upto(&history, &retention, now, appended, snapshot);
        assert_eq!(check(40, 100), 20, "entries of the last minute are kept");
        assert_eq!(check(40, 15), 15, "nothing beyond the snapshot is purged");
        assert_eq!(check(40, 0), 0);
        assert_eq!(check(125, 100), 30, "newer entries are purged above the size limit");
        assert_eq!(check(1000, 100), 40);
    }
}
