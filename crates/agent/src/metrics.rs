//! All metrics of the agent, with names, help texts and labels. The number of label values is bounded: sources and
//! engines come from the configuration or are forgotten with their Pod, and the others are fixed sets.

mod directories;

use std::sync::atomic::AtomicU64;

use cairn_ingest::RefusalReason;
use cairn_telemetry::SharedRegistry;
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;

use directories::DirectoryMetrics;
pub(crate) use directories::OfDirectory;

/// Label of the metrics of one source.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct SourceLabel {
    /// Name of the source.
    pub source: String,
}

/// Labels of rejected events.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RejectionLabel {
    /// Name of the source.
    pub source: String,
    /// One of [`RefusalReason::ALL`].
    pub reason: &'static str,
}

/// Label of the metrics of one engine.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct EngineLabel {
    /// Base URL.
    pub engine: String,
}

/// Label of the number of Pods.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PodStateLabel {
    /// Name of a `PodState`.
    pub state: &'static str,
}

/// Result of writing a checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, EncodeLabelValue)]
pub enum CheckpointResult {
    /// The checkpoint is on disk.
    Written,
    /// The checkpoint is larger than `limits.max_checkpoint_bytes` and wasn't written.
    TooLarge,
    /// The file couldn't be written.
    Failed,
}

/// Label of the checkpoint counter.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct CheckpointLabel {
    /// The result of the write.
    pub result: CheckpointResult,
}

type Counters<L> = Family<L, Counter>;
type Gauges<L> = Family<L, Gauge>;
type Ratios<L> = Family<L, Gauge<f64, AtomicU64>>;

/// The agent's metrics; cheap to clone.
#[derive(Clone, Default)]
pub struct Metrics {
    /// Directories of KV files.
    pub directories: DirectoryMetrics,
    /// Event messages received from the engine, live and replayed.
    pub messages: Counters<SourceLabel>,
    /// KV events in the received messages.
    pub events: Counters<SourceLabel>,
    /// Events and messages that were rejected, by reason.
    pub rejected: Counters<RejectionLabel>,
    /// Messages skipped before decoding because the frames are invalid or too large.
    pub skipped: Counters<SourceLabel>,
    /// Gaps in the event stream that a replay couldn't fill.
    pub gaps: Counters<SourceLabel>,
    /// Requests to the engine's replay socket.
    pub replays: Counters<SourceLabel>,
    /// Engine restarts.
    pub restarts: Counters<SourceLabel>,
    /// Blocks from before a gap in the event stream that the engine may have evicted since.
    pub unverified_blocks: Gauges<SourceLabel>,
    /// Blocks that wait until the parent block is known.
    pub quarantined: Gauges<SourceLabel>,
    /// Engine blocks that the agent tracks, over all tiers.
    pub mirror_blocks: Gauges<SourceLabel>,
    /// Memory for the tracked blocks in bytes.
    pub mirror_bytes: Gauges<SourceLabel>,
    /// Event messages that were lost and couldn't be replayed.
    pub lost_messages: Counters<SourceLabel>,
    /// Messages that name another rank than the socket's rank.
    pub rank_mismatches: Counters<SourceLabel>,
    /// Batches sent to the index again.
    pub resent: Counters<SourceLabel>,
    /// Times that no batch could be sent because too many weren't acknowledged.
    pub window_full: Counters<SourceLabel>,
    /// Times that all blocks were dropped because the engine is in sleep mode.
    pub purges: Counters<SourceLabel>,
    /// Unverified blocks that the engine still had.
    pub unverified_confirmed: Counters<SourceLabel>,
    /// Unverified blocks that the engine had evicted.
    pub unverified_removed: Counters<SourceLabel>,
    /// Unverified blocks dropped because the engine has replaced the whole cache since the gap.
    pub unverified_expired: Counters<SourceLabel>,
    /// Changes that are in no batch yet.
    pub pending_changes: Gauges<SourceLabel>,
    /// Batches sent to the index and not acknowledged yet.
    pub inflight_batches: Gauges<SourceLabel>,
    /// 1 if no event is missing, so that the index knows exactly which blocks the engine holds.
    pub exact: Gauges<SourceLabel>,
    /// 1 if the engine computes prompts and sends no events.
    pub silent: Gauges<SourceLabel>,
    /// 1 if the source is registered by this agent.
    pub registered: Gauges<SourceLabel>,
    /// Batches acknowledged by the index.
    pub acked: Counters<SourceLabel>,
    /// Audits that found a difference between the index and the agent.
    pub index_mismatches: Counters<SourceLabel>,
    /// Checkpoints that couldn't be used at the start of a source.
    pub rejected_checkpoints: Counters<SourceLabel>,
    /// Checkpoints by write result.
    pub checkpoints: Counters<CheckpointLabel>,
    /// 1 if the engine responds.
    pub engine_up: Gauges<EngineLabel>,
    /// 1 if the engine is in sleep mode.
    pub engine_asleep: Gauges<EngineLabel>,
    /// Failed requests for the engine's metrics.
    pub poll_failures: Counters<EngineLabel>,
    /// Share of KV blocks that running requests use, 0 to 1.
    pub kv_usage: Ratios<SourceLabel>,
    /// 1 if the stream to an index node is open.
    pub index_connected: Gauge,
    /// Streams to index nodes that closed or failed.
    pub index_losses: Counter,
    /// Messages from the index that were invalid or for a source that isn't registered.
    pub unmatched_replies: Counter,
    /// Messages with a topic that no configured engine has.
    pub unknown_topic_messages: Gauge,
    /// Pods that match the selectors, by state.
    pub pods: Gauges<PodStateLabel>,
    /// Failed calls to the Kubernetes API.
    pub kubernetes_errors: Counter,
}

impl Metrics {
    /// Creates and registers all metrics.
    #[must_use]
    pub fn register(registry: &SharedRegistry) -> Self {
        let m = Self::default();
        m.directories.register(registry);
        registry.with(|r| {
            r.register(
                "cairn_agent_messages",
                "Event messages received from the engine, live and replayed",
                m.messages.clone(),
            );
            r.register(
                "cairn_agent_events",
                "KV events in the received messages",
                m.events.clone(),
            );
            r.register(
                "cairn_agent_refused",
                "Events and messages that were rejected, by reason",
                m.rejected.clone(),
            );
            r.register(
                "cairn_agent_skipped",
                "Messages skipped before decoding because their frames are invalid or too large",
                m.skipped.clone(),
            );
            r.register(
                "cairn_agent_gaps",
                "Gaps in the event stream that a replay couldn't fill",
                m.gaps.clone(),
            );
            r.register(
                "cairn_agent_replays",
                "Requests to the engine's replay socket",
                m.replays.clone(),
            );
            r.register("cairn_agent_restarts", "Engine restarts", m.restarts.clone());
            r.register(
                "cairn_agent_suspects",
                "Blocks from before a gap in the event stream that the engine may have evicted since",
                m.unverified_blocks.clone(),
            );
            r.register(
                "cairn_agent_quarantined",
                "Blocks that wait until their parent block is known",
                m.quarantined.clone(),
            );
            r.register(
                "cairn_agent_mirror_blocks",
                "Engine blocks that the agent tracks, over all tiers",
                m.mirror_blocks.clone(),
            );
            r.register(
                "cairn_agent_mirror_bytes",
                "Memory for the tracked blocks in bytes",
                m.mirror_bytes.clone(),
            );
            r.register(
                "cairn_agent_lost",
                "Event messages that were lost and couldn't be replayed",
                m.lost_messages.clone(),
            );
            r.register(
                "cairn_agent_foreign_rank",
                "Messages that name another rank than the one to which their socket belongs",
                m.rank_mismatches.clone(),
            );
            r.register(
                "cairn_agent_resent",
                "Batches sent to the index again",
                m.resent.clone(),
            );
            r.register(
                "cairn_agent_window_full",
                "Times that no batch could be sent because too many weren't acknowledged",
                m.window_full.clone(),
            );
            r.register(
                "cairn_agent_purges",
                "Times that all blocks were dropped because the engine is in sleep mode",
                m.purges.clone(),
            );
            r.register(
                "cairn_agent_suspects_confirmed",
                "Unverified blocks that the engine still had",
                m.unverified_confirmed.clone(),
            );
            r.register(
                "cairn_agent_suspects_cut",
                "Unverified blocks that the engine had evicted",
                m.unverified_removed.clone(),
            );
            r.register(
                "cairn_agent_suspects_dropped",
                "Unverified blocks dropped because the engine has replaced its whole cache since the gap",
                m.unverified_expired.clone(),
            );
            r.register(
                "cairn_agent_outbox",
                "Changes that are in no batch yet",
                m.pending_changes.clone(),
            );
            r.register(
                "cairn_agent_unacked",
                "Batches sent to the index and not acknowledged yet",
                m.inflight_batches.clone(),
            );
            r.register(
                "cairn_agent_exact",
                "1 if no event is missing, so that the index knows exactly which blocks the engine holds",
                m.exact.clone(),
            );
            r.register(
                "cairn_agent_silent",
                "1 if the engine computes prompts and sends no events",
                m.silent.clone(),
            );
            r.register(
                "cairn_agent_registered",
                "1 if the source is registered by this agent",
                m.registered.clone(),
            );
            r.register(
                "cairn_agent_acked",
                "Batches acknowledged by the index",
                m.acked.clone(),
            );
            r.register(
                "cairn_agent_drift",
                "Audits that found a difference between the index and the agent",
                m.index_mismatches.clone(),
            );
            r.register(
                "cairn_agent_checkpoint_refused",
                "Checkpoints that couldn't be used at the start of a source",
                m.rejected_checkpoints.clone(),
            );
            r.register(
                "cairn_agent_checkpoints",
                "Checkpoints by result of writing them",
                m.checkpoints.clone(),
            );
            r.register("cairn_agent_engine_up", "1 if the engine responds", m.engine_up.clone());
            r.register(
                "cairn_agent_engine_asleep",
                "1 if the engine is in sleep mode",
                m.engine_asleep.clone(),
            );
            r.register(
                "cairn_agent_poll_failures",
                "Failed requests for the engine's metrics",
                m.poll_failures.clone(),
            );
            r.register(
                "cairn_agent_kv_usage_ratio",
                "Share of KV blocks that running requests use, 0 to 1",
                m.kv_usage.clone(),
            );
            r.register(
                "cairn_agent_index_connected",
                "1 if the stream to an index node is open",
                m.index_connected.clone(),
            );
            r.register(
                "cairn_agent_index_losses",
                "Streams to index nodes that closed or failed",
                m.index_losses.clone(),
            );
            r.register(
                "cairn_agent_index_stray",
                "Messages from the index that were invalid or for a source that isn't registered",
                m.unmatched_replies.clone(),
            );
            r.register(
                "cairn_agent_unrouted",
                "Messages with a topic that no configured engine has",
                m.unknown_topic_messages.clone(),
            );
            r.register(
                "cairn_agent_pods",
                "Pods that match the selectors, by state",
                m.pods.clone(),
            );
            r.register(
                "cairn_agent_kubernetes_errors",
                "Failed calls to the Kubernetes API",
                m.kubernetes_errors.clone(),
            );
        });
        m
    }

    /// Removes the metrics of an engine that doesn't exist any more.
    pub fn forget_engine(&self, url: &str) {
        let label = EngineLabel { engine: url.to_owned() };
        self.engine_up.remove(&label);
        self.engine_asleep.remove(&label);
        self.poll_failures.remove(&label);
    }

    /// Removes the metrics of a source that doesn't exist any more.
    pub fn forget_source(&self, name: &str) {
        let label = SourceLabel {
            source: name.to_owned(),
        };
        for reason in RefusalReason::ALL {
            self.rejected.remove(&RejectionLabel {
                source: name.to_owned(),
                reason: reason.as_str(),
            });
        }
        for counters in [
            &self.messages,
            &self.events,
            &self.skipped,
            &self.gaps,
            &self.replays,
            &self.restarts,
            &self.lost_messages,
            &self.rank_mismatches,
            &self.resent,
            &self.window_full,
            &self.purges,
            &self.unverified_confirmed,
            &self.unverified_removed,
            &self.unverified_expired,
            &self.acked,
            &self.index_mismatches,
            &self.rejected_checkpoints,
        ] {
            counters.remove(&label);
        }
        for gauges in [
            &self.unverified_blocks,
            &self.quarantined,
            &self.mirror_blocks,
            &self.mirror_bytes,
            &self.pending_changes,
            &self.inflight_batches,
            &self.exact,
            &self.silent,
            &self.registered,
        ] {
            gauges.remove(&label);
        }
        self.kv_usage.remove(&label);
    }
}

/// Converts a running total of the ingest core into increments of a counter.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunningTotal(u64);

impl RunningTotal {
    /// Adds the increase since the last call to `counter`. A smaller total than before means that the core was replaced
    /// and counts from 0 again.
    pub fn update(&mut self, total: u64, counter: &Counter) {
        let increase = if total >= self.0 { total - self.0 } else { total };
        self.0 = total;
        if increase > 0 {
            counter.inc_by(increase);
        }
    }
}

/// The running totals of rejected events, by reason.
#[derive(Clone, Debug, Default)]
pub struct RejectionTotals([RunningTotal; RefusalReason::ALL.len()]);

impl RejectionTotals {
    /// Updates the counters of `source`. A duplicate loses nothing: a message may arrive from both the stream and a replay.
    pub fn update(&mut self, source: &str, counts: &cairn_ingest::RefusalCounts, metrics: &Metrics) {
        for (known, (reason, total)) in self.0.iter_mut().zip(counts.iter()) {
            if total != known.0 && reason != RefusalReason::Duplicate {
                let label = RejectionLabel {
                    source: source.to_owned(),
                    reason: reason.as_str(),
                };
                known.update(total, &metrics.rejected.get_or_create(&label));
            }
        }
    }
}
