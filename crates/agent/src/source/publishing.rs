//! Shows the state of a source in the metrics, in the status and in the log.

use std::time::Duration;

use cairn_index::{DegradedReason, SyncState};
use cairn_ingest::Source;
use tokio::time::Instant;

use super::SourceTask;

/// How often the log repeats that a source is degraded.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

impl SourceTask {
    /// Updates metrics and status, and logs a degraded state.
    pub(super) fn publish(&mut self) {
        let (state, registered) = self.registration.state();
        self.context
            .metrics
            .registered
            .get_or_create(&self.label)
            .set(i64::from(registered.is_some()));
        let stats = self.core.as_ref().map(Source::stats).unwrap_or_default();
        let reason = match self.core.as_ref().map(Source::sync_state) {
            Some(SyncState::Exact) => None,
            Some(SyncState::Degraded(reason)) => Some(reason),
            None => Some(DegradedReason::Replaying),
        };
        self.writer.publish(&stats, reason, &self.label, &self.context);
        let last_error = self.registration.last_error().or_else(|| self.reader.last_error());
        let connected = self.reader.is_connected();
        self.context.board.source(&self.plan.name, |status| {
            status.state = state;
            status.source = registered.map(|(source, _)| source.0);
            status.incarnation = registered.map(|(_, incarnation)| incarnation.0);
            status.exact = reason.is_none();
            status.reason = reason.map(DegradedReason::as_str);
            status.connected = connected;
            status.blocks = stats.blocks;
            status.unacked = stats.unacked;
            status.last_error = last_error;
        });
        if self.core.is_some() {
            self.log_reason(reason);
        }
    }

    /// Updates the progress in the status immediately. Tests and tools use the progress to wait until a view has caught
    /// up with an engine.
    pub(super) fn show_progress(&mut self) {
        let Some(core) = &self.core else { return };
        let (engine_seq, outbox) = core.progress();
        let current = self.registration.state().1.map(|(_, incarnation)| incarnation);
        let last_batch = self
            .writer
            .last_batch
            .filter(|(incarnation, _)| Some(*incarnation) == current);
        let progress = (engine_seq, outbox, last_batch.map(|(_, seq)| seq.0));
        if progress != self.shown_progress {
            self.shown_progress = progress;
            self.context.board.source(&self.plan.name, |status| {
                (status.engine_seq, status.outbox, status.batch_seq) = progress;
            });
        }
    }

    /// Logs when the source becomes degraded or exact, and repeats the former every [`REMINDER_INTERVAL`].
    fn log_reason(&mut self, reason: Option<DegradedReason>) {
        let Some(reason) = reason else {
            if self.logged_reason.take().is_some() {
                tracing::info!(source = %self.plan.name, "source is exact again");
            }
            return;
        };
        // A replay normally takes less than a second and isn't worth a log line.
        let due = match self.logged_reason {
            Some((last, at)) => last != reason || at.elapsed() >= REMINDER_INTERVAL,
            None => reason != DegradedReason::Replaying,
        };
        if due {
            tracing::warn!(source = %self.plan.name, reason = reason.as_str(), "source is degraded");
            self.logged_reason = Some((reason, Instant::now()));
        }
    }

    pub(super) fn remove_from_status(&self) {
        self.context.metrics.registered.get_or_create(&self.label).set(0);
        self.context.board.drop_source(&self.plan.name);
    }
}
