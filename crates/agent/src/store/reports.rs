//! Reports the chunks of one pool in a store to the index: registers the source, sends batches and handles the replies.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cairn_index::{DegradedReason, Incarnation, SourceSpec};
use cairn_ingest::{AuditOutcome, ChunkSource, ChunkStats, Effect};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::checkpoint::CheckpointFile;
use crate::metrics::{RunningTotal, SourceLabel};
use crate::source::SourceContext;
use crate::source::batch_writer::BatchWriter;
use crate::source::registration::{IndexReply, RegisterResult, SourceRegistration};
use crate::status::StorePoolStatus;
use crate::uplink::{IndexMessage, StreamState};

/// How often batches that had to wait are tried again, and the status is updated.
const TICK: Duration = Duration::from_millis(100);

/// The chunks of one pool, changed by the follower and reported by the pool's task.
pub struct SharedChunks {
    chunks: Mutex<ChunkSource>,
    changed: Notify,
}

impl SharedChunks {
    pub fn new(pool: &str) -> Self {
        Self {
            chunks: Mutex::new(ChunkSource::new(pool)),
            changed: Notify::new(),
        }
    }

    /// Changes the chunks. Call [`SharedChunks::notify`] afterwards.
    pub fn change<T>(&self, change: impl FnOnce(&mut ChunkSource) -> T) -> T {
        change(&mut self.chunks.lock())
    }

    /// Lets the task report the changes.
    pub fn notify(&self) {
        self.changed.notify_one();
    }

    pub fn stats(&self) -> ChunkStats {
        self.chunks.lock().stats()
    }
}

/// The task of one pool.
pub struct PoolReports {
    store: String,
    /// Name of this set of chunks within the store.
    name: String,
    spec: Arc<SourceSpec>,
    chunks: Arc<SharedChunks>,
    context: SourceContext,
    label: SourceLabel,
    registration: SourceRegistration,
    writer: BatchWriter,
    /// Keeps the incarnation, so that the next agent on this host can resume.
    checkpoint: CheckpointFile,
    resume: Option<Incarnation>,
    /// Names of the pools that another agent reports.
    held: watch::Sender<BTreeSet<String>>,
    resent: RunningTotal,
    window_full: RunningTotal,
    /// Gets what routers report. Only directories have one.
    on_report: Option<Box<dyn Fn(IndexMessage) + Send + Sync>>,
}

impl PoolReports {
    /// The reports of `chunks` as the source `spec`. `store` and `name` locate the entry in the status. `held` gets the
    /// names of pools that another agent reports.
    pub fn new(
        store: &str,
        name: &str,
        spec: SourceSpec,
        chunks: Arc<SharedChunks>,
        context: SourceContext,
        held: watch::Sender<BTreeSet<String>>,
    ) -> Self {
        let label = SourceLabel {
            source: spec.name.clone(),
        };
        let settings = format!("{} {:?}", spec.worker.description.kind_text(), spec.holders);
        let directory = context.checkpoints.join(super::CHECKPOINTS);
        if let Err(error) = std::fs::create_dir_all(&directory) {
            tracing::warn!(path = %directory.display(), %error, "can't create the directory for checkpoints of stores");
        }
        let checkpoint = CheckpointFile::new(&directory, &spec.name, &settings, 1024);
        let saved = checkpoint.read().ok().flatten();
        let resume = saved.and_then(|saved| Some(Incarnation(u64::from_le_bytes(saved.body.try_into().ok()?))));
        Self {
            store: store.to_owned(),
            name: name.to_owned(),
            writer: BatchWriter::new(&context, &spec.pool.name),
            spec: Arc::new(spec),
            chunks,
            label,
            registration: SourceRegistration::new(context.uplink.clone()),
            checkpoint,
            resume,
            held,
            resent: RunningTotal::default(),
            window_full: RunningTotal::default(),
            on_report: None,
            context,
        }
    }

    /// Passes the routers' reports to `on_report`.
    pub fn on_report(&mut self, on_report: impl Fn(IndexMessage) + Send + Sync + 'static) {
        self.on_report = Some(Box::new(on_report));
    }

    /// Reports until `stop` is cancelled.
    pub async fn run(mut self, stop: CancellationToken) {
        self.report(stop).await;
    }

    /// Reports until `stop` is cancelled. Then removes the source from the index, unless the whole agent stops.
    pub async fn run_until_removed(mut self, stop: CancellationToken, agent_stop: CancellationToken) {
        self.report(stop).await;
        self.context
            .board
            .store(&self.store, |status| status.pools.remove(&self.name));
        let Some((source, incarnation)) = self.registration.state().1 else {
            return;
        };
        let removal = self.context.uplink.remove(source, incarnation);
        if let Some(Err(error)) = agent_stop.run_until_cancelled(removal).await {
            tracing::warn!(source = %self.spec.name, %error, "could not remove a store; the index removes it when its lease expires");
        }
    }

    async fn report(&mut self, stop: CancellationToken) {
        let mut stream = self.context.uplink.state();
        stream.mark_changed();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut published = Instant::now();
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                () = self.chunks.changed.notified() => {}
                reply = self.registration.next_reply() => match reply {
                    IndexReply::Registration(result) => self.registration_finished(result),
                    IndexReply::Message(message) => self.apply(message),
                },
                changed = stream.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    let state = *stream.borrow_and_update();
                    self.stream_changed(state);
                }
                _ = ticks.tick() => {}
            }
            if self.registration.is_registered() {
                self.chunks
                    .change(|chunks| self.writer.send(|| chunks.next_batch().cloned()));
            }
            let current = self
                .chunks
                .change(|chunks| chunks.registration().map(|known| known.incarnation));
            self.registration
                .register_if_needed(&self.spec, current.or(self.resume));
            if published.elapsed() >= TICK {
                published = Instant::now();
                self.publish();
            }
        }
        self.context.metrics.forget_source(&self.label.source);
    }

    fn stream_changed(&mut self, state: StreamState) {
        if self.registration.stream_changed(state) {
            self.chunks.change(ChunkSource::push_stream_lost);
        }
        self.writer.stream = self.registration.stream();
    }

    fn registration_finished(&mut self, result: Option<RegisterResult>) {
        let finished = self.registration.finish(&self.spec.name, result);
        let is_held = self.registration.state().0 == "held";
        let pool = &self.name;
        self.held.send_if_modified(|held| {
            if is_held {
                held.insert(pool.clone())
            } else {
                held.remove(pool)
            }
        });
        let Some((registration, seed)) = finished else { return };
        let incarnation = registration.incarnation;
        tracing::info!(
            source = %self.spec.name, id = registration.source.0, incarnation = incarnation.0,
            resumed = registration.resumed, "store registered"
        );
        self.chunks.change(|chunks| chunks.registered(registration, seed));
        if self.resume != Some(incarnation) {
            self.resume = Some(incarnation);
            if let Err(error) = self.checkpoint.write(seed, None, &incarnation.0.to_le_bytes()) {
                tracing::warn!(source = %self.spec.name, %error, "could not write the checkpoint");
            }
        }
    }

    fn apply(&mut self, first: IndexMessage) {
        let now = self.context.clock.now();
        let mut next = Some(first);
        while let Some(message) = next {
            match message {
                IndexMessage::Ack {
                    incarnation,
                    seq,
                    outcome,
                } => {
                    self.writer.acked(incarnation, seq, outcome.as_str());
                    self.context.metrics.acked.get_or_create(&self.label).inc();
                    match self.chunks.change(|chunks| chunks.acked(incarnation, seq, &outcome)) {
                        Some(Effect::Reregister) => self.registration.start_new_incarnation(),
                        Some(Effect::Stop { .. }) => {
                            self.registration.fenced();
                            self.resume = None;
                        }
                        Some(Effect::RequestReplay { .. }) | None => {}
                    }
                }
                IndexMessage::Audit {
                    incarnation,
                    seq,
                    holders,
                } => {
                    if self.registration.is_current(incarnation)
                        && self.chunks.change(|chunks| chunks.audit(now, seq, &holders)) == AuditOutcome::Mismatch
                    {
                        tracing::warn!(
                            source = %self.spec.name,
                            "audit found a difference between the index and this store; sending all chunks again"
                        );
                        self.context.metrics.index_mismatches.get_or_create(&self.label).inc();
                    }
                }
                report if self.on_report.is_some() => {
                    if let Some(on_report) = &self.on_report {
                        on_report(report);
                    }
                }
                // Routers report whether the store has the chunks of prompts under the computed names.
                IndexMessage::CachedPrefix { .. } => self.chunks.change(|chunks| chunks.set_mismatch(false)),
                IndexMessage::MissedBlock(_) => self.chunks.change(|chunks| chunks.set_mismatch(true)),
                IndexMessage::Prompt(_) => {}
            }
            next = self.registration.try_next_message();
        }
    }

    /// Updates metrics and status.
    fn publish(&mut self) {
        let (stats, sync_state) = self.chunks.change(|chunks| (chunks.stats(), chunks.sync_state()));
        let (state, registered) = self.registration.state();
        let reason = sync_state.reason();
        let m = &self.context.metrics;
        let gauge = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        m.registered
            .get_or_create(&self.label)
            .set(i64::from(registered.is_some()));
        m.exact.get_or_create(&self.label).set(i64::from(reason.is_none()));
        m.mirror_blocks.get_or_create(&self.label).set(gauge(stats.chunks));
        m.pending_changes.get_or_create(&self.label).set(gauge(stats.outbox));
        m.inflight_batches.get_or_create(&self.label).set(gauge(stats.unacked));
        self.resent.update(stats.resent, &m.resent.get_or_create(&self.label));
        self.window_full
            .update(stats.window_full, &m.window_full.get_or_create(&self.label));
        let last_error = self.registration.last_error();
        self.context.board.store(&self.store, |status| {
            let before = status.pools.insert(
                self.name.clone(),
                StorePoolStatus {
                    state,
                    exact: reason.is_none(),
                    reason: reason.map(DegradedReason::as_str),
                    chunks: stats.chunks,
                    pending: stats.outbox,
                    unacked: stats.unacked,
                    last_error,
                },
            );
            let has_changed = before.and_then(|before| before.reason) != reason.map(DegradedReason::as_str);
            if has_changed && reason == Some(DegradedReason::Silent) {
                tracing::warn!(source = %self.spec.name, "keys of a store change without events; set its notify-keyspace-events to E$gxe");
            }
        });
    }
}
