//! Restores a source from its checkpoint, and writes new checkpoints.

use std::time::Duration;

use cairn_ingest::Source;
use tokio::time::Instant;

use super::SourceTask;
use crate::metrics::{CheckpointLabel, CheckpointResult};

impl SourceTask {
    /// Starts with the checkpoint of an earlier run, if there is one.
    pub(super) fn restore(&mut self) {
        let checkpoint = match self.checkpoint.read() {
            Ok(None) => return,
            Ok(Some(checkpoint)) => checkpoint,
            Err(error) => return self.reject_checkpoint(&error),
        };
        match Source::restore(self.config(checkpoint.seed), self.context.clock.now(), &checkpoint.body) {
            Ok(mut core) => {
                core.set_rank(self.plan.rank);
                // Lets the core detect an engine restart that happened while the agent was stopped.
                if let Some(start) = checkpoint.start {
                    core.process_started(self.context.clock.now(), start);
                }
                self.core = Some(core);
            }
            Err(error) => {
                self.reject_checkpoint(&error);
                self.checkpoint.remove();
            }
        }
    }

    fn reject_checkpoint(&self, error: &dyn std::error::Error) {
        tracing::warn!(source = %self.plan.name, %error, "can't use the checkpoint; starting without it");
        let rejected = &self.context.metrics.rejected_checkpoints;
        rejected.get_or_create(&self.label).inc();
    }

    pub(super) async fn checkpoint_if_due(&mut self) {
        if self.dirty && Instant::now() >= self.next_checkpoint {
            self.write_checkpoint().await;
        }
    }

    pub(super) async fn write_checkpoint(&mut self) {
        let Some(core) = &self.core else { return };
        let started = Instant::now();
        let body = core.checkpoint();
        let (file, seed, start) = (self.checkpoint.clone(), core.config().seed, core.process_start());
        let written = tokio::task::spawn_blocking(move || file.write(seed, start, &body)).await;
        let result = match written {
            Ok(Ok(true)) => CheckpointResult::Written,
            Ok(Ok(false)) => CheckpointResult::TooLarge,
            Ok(Err(error)) => {
                tracing::warn!(source = %self.plan.name, %error, "could not write the checkpoint");
                CheckpointResult::Failed
            }
            Err(_) => CheckpointResult::Failed,
        };
        self.context
            .metrics
            .checkpoints
            .get_or_create(&CheckpointLabel { result })
            .inc();
        self.dirty = false;
        // Writing takes at most a twentieth of the time, however large the checkpoint is.
        let pause = Duration::from_millis(self.context.poll.checkpoint_interval_ms).max(started.elapsed() * 20);
        self.next_checkpoint = Instant::now() + pause;
    }
}
