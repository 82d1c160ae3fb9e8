//! Sends load reports to an index node: the latest of each source. Load reports don't go through the Raft log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_proto::{limits, v1};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use crate::clock::Backoff;
use crate::nodes::IndexNodes;

/// Messages between this task and the transport. The queue is short because a newer report replaces a waiting report.
const QUEUE_MESSAGES: usize = 2;
/// Minimum interval between equal reports of an idle engine. Each report wakes every router and index node. Routers use
/// a report for 3 s and index nodes keep it for 10 s, so reports can't be much rarer.
const UNCHANGED_INTERVAL: Duration = Duration::from_millis(900);
/// Reports that arrive within this time share a message: all engines are polled at the same moment. Each report carries
/// its age, so the delay does no harm.
const BATCH_WINDOW: Duration = Duration::from_millis(10);
const RECONNECT_FIRST: Duration = Duration::from_millis(50);
const RECONNECT_LAST: Duration = Duration::from_secs(2);

/// Reports that wait to be sent.
#[derive(Default)]
struct Pending {
    reports: Mutex<Reports>,
    changed: Notify,
}

#[derive(Default)]
struct Reports {
    /// Reports to send, by source, with the time at which the engine was polled.
    waiting: BTreeMap<String, (Instant, v1::LoadReport)>,
    /// The last report of each source that was accepted for sending.
    accepted: BTreeMap<String, (Instant, v1::LoadReport)>,
}

impl Reports {
    /// Accepts a report for sending. Returns `false` if the report is dropped: the engine is idle, and an equal report
    /// was accepted within [`UNCHANGED_INTERVAL`].
    fn put(&mut self, now: Instant, report: v1::LoadReport) -> bool {
        let idle = report.running == 0 && report.waiting == 0;
        let unchanged = self.accepted.get(&report.source).is_some_and(|(at, last)| {
            let with_last_number = v1::LoadReport {
                n: last.n,
                ..report.clone()
            };
            now.duration_since(*at) < UNCHANGED_INTERVAL && with_last_number == *last
        });
        if idle && unchanged {
            return false;
        }
        self.accepted.insert(report.source.clone(), (now, report.clone()));
        self.waiting.insert(report.source.clone(), (now, report));
        true
    }
}

/// How much some engines are used, according to the last reports.
#[derive(Clone, Copy, Debug, Default)]
pub struct EngineUse {
    /// Prompt tokens that were cache hits since the engines started.
    pub reused_tokens: u64,
    /// Running and waiting requests.
    pub requests: u64,
}

/// Sends load reports in the background; cheap to clone.
#[derive(Clone)]
pub struct LoadPublisher {
    pending: Arc<Pending>,
    _task: Arc<AbortOnDropHandle<()>>,
}

impl LoadPublisher {
    /// Starts the background task, which sends to the current node of `nodes`.
    #[must_use]
    pub fn start(nodes: Arc<IndexNodes>) -> Self {
        let pending = Arc::new(Pending::default());
        let task = AbortOnDropHandle::new(tokio::spawn(run(nodes, pending.clone())));
        Self {
            pending,
            _task: Arc::new(task),
        }
    }

    /// Sends a report, in place of an earlier report of the same source that is still waiting.
    pub fn report(&self, report: v1::LoadReport) {
        if self.pending.reports.lock().put(Instant::now(), report) {
            self.pending.changed.notify_one();
        }
    }

    /// The use of the engines at these URLs together; `None` without a report, or if any engine isn't healthy.
    pub fn use_of<'a>(&self, engines: impl Iterator<Item = &'a str>) -> Option<EngineUse> {
        let (reports, mut sum) = (self.pending.reports.lock(), None);
        // A source is named `URL#RANK`, and `$` follows `#`.
        for (_, (_, report)) in engines.flat_map(|url| reports.accepted.range(format!("{url}#")..format!("{url}$"))) {
            if !report.healthy {
                return None;
            }
            let sum: &mut EngineUse = sum.get_or_insert_default();
            sum.reused_tokens = sum.reused_tokens.saturating_add(report.prefix_hits);
            sum.requests += u64::from(report.running) + u64::from(report.waiting);
        }
        sum
    }

    /// Drops what is kept of a source that doesn't exist any more.
    pub fn forget(&self, source: &str) {
        let mut reports = self.pending.reports.lock();
        reports.waiting.remove(source);
        reports.accepted.remove(source);
    }
}

async fn run(nodes: Arc<IndexNodes>, pending: Arc<Pending>) {
    let mut backoff = Backoff::new(RECONNECT_FIRST, RECONNECT_LAST);
    loop {
        let node = nodes.current();
        let (sender, messages) = mpsc::channel(QUEUE_MESSAGES);
        let mut client = node.soft();
        let call = client.publish(ReceiverStream::new(messages));
        tokio::pin!(call);
        let started = Instant::now();
        let failure = loop {
            tokio::select! {
                // The push stream has found that the node has failed, although the node may still accept load reports.
                () = nodes.switched_from(&node) => break None,
                result = &mut call => {
                    break Some(result.err().unwrap_or_else(|| Status::unavailable("the node closed the stream")));
                }
                () = pending.batch_ready() => {
                    let Ok(permit) = sender.try_reserve() else { continue };
                    let message = pending.take();
                    if !message.frames.is_empty() {
                        permit.send(message);
                    }
                }
            }
        };
        let Some(status) = failure else { continue };
        tracing::debug!(node = %node.address, code = ?status.code(), "load stream to the index node closed");
        if started.elapsed() > RECONNECT_LAST {
            backoff.reset();
        }
        nodes.failed(&node, &status);
        tokio::time::sleep(backoff.delay()).await;
    }
}

impl Pending {
    /// Waits for a report, and then [`BATCH_WINDOW`] for the reports of other sources.
    async fn batch_ready(&self) {
        self.changed.notified().await;
        tokio::time::sleep(BATCH_WINDOW).await;
    }

    /// Takes as many reports as one message can hold.
    fn take(&self) -> v1::SoftFrames {
        let waiting = &mut self.reports.lock().waiting;
        let mut frames = Vec::with_capacity(waiting.len().min(limits::SOFT_FRAMES_MAX));
        while frames.len() < limits::SOFT_FRAMES_MAX {
            let Some((_, (polled, mut report))) = waiting.pop_first() else {
                break;
            };
            report.age_ms = report
                .age_ms
                .saturating_add(u32::try_from(polled.elapsed().as_millis()).unwrap_or(u32::MAX));
            frames.push(v1::SoftFrame {
                frame: Some(v1::soft_frame::Frame::Load(report)),
            });
        }
        v1::SoftFrames { frames, relayed: false }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_reports_of_an_idle_engine_are_rate_limited() {
        let start = Instant::now();
        let report = |n, running, prefix_queries| v1::LoadReport {
            source: "s".into(),
            n,
            running,
            prefix_queries,
            healthy: true,
            ..v1::LoadReport::default()
        };
        let mut reports = Reports::default();
        let mut check = |at_ms, report, accepted| {
            let now = start + Duration::from_millis(at_ms);
            assert_eq!(reports.put(now, report), accepted, "{at_ms}");
        };
        check(0, report(1, 0, 5), true);
        check(500, report(2, 0, 5), false);
        check(1_000, report(3, 0, 5), true);
        check(1_500, report(4, 0, 6), true);
        check(2_000, report(5, 1, 6), true);
        check(2_100, report(6, 1, 6), true);
        check(2_200, report(7, 0, 6), true);
        check(2_300, report(8, 0, 6), false);
        let unhealthy = v1::LoadReport {
            healthy: false,
            ..report(9, 0, 6)
        };
        check(2_400, unhealthy, true);
    }
}
