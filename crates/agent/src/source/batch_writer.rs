//! Sends a source's batches to the index, with a trace span for some batches, and publishes the core's statistics as
//! metrics.

use cairn_index::{Batch, DegradedReason, Incarnation, Seq};
use cairn_ingest::SourceStats;
use cairn_telemetry::propagation;
use tokio::sync::mpsc::{self, error::TrySendError};
use tracing::Span;

use super::SourceContext;
use crate::metrics::{RejectionTotals, RunningTotal, SourceLabel};
use crate::uplink::OutgoingBatch;

pub(crate) struct BatchWriter {
    /// Number of the stream on which batches are sent.
    pub(crate) stream: u64,
    /// Name of the pool.
    pool: String,
    batches: mpsc::Sender<OutgoingBatch>,
    /// One in this many batches gets a span; 0 for none.
    span_interval: u64,
    sent: u64,
    /// The newest batch that was sent.
    pub(crate) last_batch: Option<(Incarnation, Seq)>,
    /// The batch whose span stays open until the acknowledgement.
    traced: Option<(Incarnation, Seq, Span)>,
    totals: Totals,
}

/// The core's running totals, as far as the metrics have counted them.
#[derive(Default)]
struct Totals {
    rejected: RejectionTotals,
    messages: RunningTotal,
    events: RunningTotal,
    gaps: RunningTotal,
    restarts: RunningTotal,
    lost_messages: RunningTotal,
    rank_mismatches: RunningTotal,
    resent: RunningTotal,
    window_full: RunningTotal,
    purges: RunningTotal,
    unverified_confirmed: RunningTotal,
    unverified_removed: RunningTotal,
    unverified_expired: RunningTotal,
}

/// One in this many batches gets a span at a sampling ratio of 1. A busy source sends hundreds of batches per second.
const SPAN_INTERVAL_MIN: u64 = 8;

impl BatchWriter {
    pub(crate) fn new(context: &SourceContext, pool: &str) -> Self {
        let ratio = context.sample_ratio.clamp(0.0, 1.0);
        let span_interval = if ratio > 0.0 {
            (SPAN_INTERVAL_MIN as f64 / ratio) as u64
        } else {
            0
        };
        Self {
            stream: 0,
            pool: pool.to_owned(),
            batches: context.uplink.outgoing().clone(),
            span_interval,
            sent: 0,
            last_batch: None,
            traced: None,
            totals: Totals::default(),
        }
    }

    /// Sends batches until `next` returns none or the queue is full. Returns whether any was sent.
    pub(crate) fn send(&mut self, mut next: impl FnMut() -> Option<Batch>) -> bool {
        let mut sent = false;
        loop {
            let permit = match self.batches.try_reserve() {
                Ok(permit) => permit,
                // The core keeps the batch, and the next tick tries again.
                Err(TrySendError::Full(()) | TrySendError::Closed(())) => return sent,
            };
            let Some(batch) = next() else { return sent };
            let traced = (self.span_interval > 0 && self.sent.is_multiple_of(self.span_interval)).then(|| {
                tracing::info_span!(
                    "ingest.batch",
                    source = batch.source.0,
                    incarnation = batch.incarnation.0,
                    seq = batch.seq.0,
                    ops = batch.ops.len(),
                    pool = self.pool.as_str(),
                    outcome = tracing::field::Empty,
                )
            });
            self.sent += 1;
            self.last_batch = self.last_batch.max(Some((batch.incarnation, batch.seq)));
            let traceparent = traced.as_ref().and_then(propagation::of_span).filter(|c| c.sampled);
            let outgoing = OutgoingBatch {
                stream: self.stream,
                traceparent: traceparent
                    .map(propagation::TraceContext::to_header)
                    .unwrap_or_default(),
                batch,
            };
            if let (Some(span), Some(_)) = (traced, traceparent) {
                self.traced = Some((outgoing.batch.incarnation, outgoing.batch.seq, span));
            }
            permit.send(outgoing);
            sent = true;
        }
    }

    /// Ends the span of an acknowledged batch, if any.
    pub(crate) fn acked(&mut self, incarnation: Incarnation, seq: Seq, outcome: &'static str) {
        let traced = self.traced.take_if(|(i, s, _)| *i == incarnation && *s == seq);
        if let Some((_, _, span)) = traced {
            span.record("outcome", outcome);
        }
    }

    /// Updates the metrics from the core's statistics.
    pub(crate) fn publish(
        &mut self,
        stats: &SourceStats,
        reason: Option<DegradedReason>,
        label: &SourceLabel,
        context: &SourceContext,
    ) {
        let m = &context.metrics;
        self.totals.rejected.update(&label.source, &stats.refused, m);
        self.totals
            .messages
            .update(stats.messages, &m.messages.get_or_create(label));
        self.totals.events.update(stats.events, &m.events.get_or_create(label));
        self.totals.gaps.update(stats.gaps, &m.gaps.get_or_create(label));
        self.totals
            .restarts
            .update(stats.restarts, &m.restarts.get_or_create(label));
        self.totals
            .lost_messages
            .update(stats.lost_batches, &m.lost_messages.get_or_create(label));
        self.totals
            .rank_mismatches
            .update(stats.rank_mismatches, &m.rank_mismatches.get_or_create(label));
        self.totals.resent.update(stats.resent, &m.resent.get_or_create(label));
        self.totals
            .window_full
            .update(stats.window_full, &m.window_full.get_or_create(label));
        self.totals.purges.update(stats.purges, &m.purges.get_or_create(label));
        self.totals
            .unverified_confirmed
            .update(stats.unverified_confirmed, &m.unverified_confirmed.get_or_create(label));
        self.totals
            .unverified_removed
            .update(stats.unverified_removed, &m.unverified_removed.get_or_create(label));
        self.totals
            .unverified_expired
            .update(stats.unverified_expired, &m.unverified_expired.get_or_create(label));
        let gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        m.unverified_blocks.get_or_create(label).set(gauge(stats.unverified));
        m.quarantined.get_or_create(label).set(gauge(stats.quarantined));
        m.mirror_blocks.get_or_create(label).set(gauge(stats.blocks));
        m.pending_changes.get_or_create(label).set(gauge(stats.outbox));
        m.inflight_batches.get_or_create(label).set(gauge(stats.unacked));
        m.mirror_bytes.get_or_create(label).set(gauge(stats.mirror_bytes));
        m.exact.get_or_create(label).set(i64::from(reason.is_none()));
        m.silent
            .get_or_create(label)
            .set(i64::from(reason == Some(DegradedReason::Silent)));
        m.unknown_topic_messages
            .set(gauge(context.bound_sockets.unknown_topic_messages()));
    }
}
