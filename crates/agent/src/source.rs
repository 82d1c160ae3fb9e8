//! The task of one source: passes messages and time to the ingest core and executes the effects that the core returns.

pub(crate) mod batch_writer;
mod event_reader;
pub(crate) mod old_urls;
mod persistence;
mod publishing;
pub(crate) mod registration;
mod spec_cache;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use cairn_blocks::BlockSize;
use cairn_index::{DegradedReason, EngineType, SourceSpec, Tier};
use cairn_ingest::{AuditOutcome, CacheTraits, Effect, Served, Source, SourceConfig};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::checkpoint::CheckpointFile;
use crate::clock::Clock;
use crate::config::{Limits, Poll};
use crate::discovery::EventSource;
use crate::events::BoundSockets;
use crate::metrics::{Metrics, SourceLabel};
use crate::model_pools::ModelPools;
use crate::status::StatusBoard;
use crate::uplink::{IndexMessage, StreamState, Uplink};

use batch_writer::BatchWriter;
use event_reader::EventReader;
use registration::{IndexReply, RegisterResult, SourceRegistration};
use spec_cache::SpecCache;

/// How often the core checks timeouts.
const TICK: Duration = Duration::from_millis(100);
/// Ticks between two updates of metrics and status.
const PUBLISH_TICKS: u32 = 3;
/// Maximum number of messages that are applied before batches are sent and effects are executed.
const MESSAGES_PER_TURN: usize = 256;

/// The fixed settings of a source. If a setting changes, a new task replaces the old task.
#[derive(Clone, Debug, PartialEq)]
pub struct SourcePlan {
    /// Name, unique in the cluster.
    pub name: String,
    /// Name of the source's checkpoint, unique on this host. The name doesn't depend on the host's address.
    pub local_name: String,
    /// Data-parallel rank that the engine's messages name.
    pub rank: u32,
    /// Name of the pool.
    pub pool: String,
    /// Block size of the pool.
    pub block_size: BlockSize,
    /// Tiers, in the order of the holders in the registration.
    pub tiers: Vec<Tier>,
    /// GPU blocks of the engine; 0 if unknown.
    pub capacity_blocks: u64,
    /// Whether prompts may contain images or other media.
    pub multimodal: bool,
    /// The engine's family, if its events have the salt only in their hashes.
    pub hashes_salts: Option<EngineType>,
    /// Event sockets; `None` if the source has no events.
    pub events: Option<EventSource>,
}

impl SourcePlan {
    /// The source's checkpoint, which is only read with the settings that it was written with.
    fn checkpoint(&self, directory: &Path, max_bytes: u64) -> CheckpointFile {
        let mut settings = format!(
            "{} {} {:?} {}",
            self.pool,
            self.block_size.tokens(),
            self.tiers,
            self.multimodal
        );
        if let Some(engine) = self.hashes_salts {
            // A checkpoint of an agent that took the engine for another family has salted blocks under unsalted keys.
            settings.extend([" ", engine.as_str()]);
        }
        CheckpointFile::new(directory, &self.local_name, &settings, max_bytes)
    }
}

/// State of the engine, which the engine's task passes to the source.
#[derive(Clone, Debug)]
pub struct EngineView {
    /// The description to register, which changes when adapters are loaded or unloaded.
    pub spec: Arc<SourceSpec>,
    /// Identifies the engine's process: the start time as bits, only compared for equality.
    pub start: Option<u64>,
    /// Whether the engine is in sleep mode.
    pub asleep: bool,
    /// The cache properties that the engine reports.
    pub traits: CacheTraits,
    /// What the rank has done since startup.
    pub served: Served,
}

/// What all sources of an agent share; cheap to clone.
#[derive(Clone)]
pub struct SourceContext {
    /// Monotonic clock.
    pub clock: Clock,
    /// Memory and disk limits.
    pub limits: Limits,
    /// Intervals.
    pub poll: Poll,
    /// Connection to the index.
    pub uplink: Uplink,
    /// Sockets to which engines connect.
    pub bound_sockets: BoundSockets,
    /// The agent's metrics.
    pub metrics: Metrics,
    /// State for the status page.
    pub board: StatusBoard,
    /// Pools of the engines' models.
    pub models: ModelPools,
    /// Notified when the index has given a source another id than before.
    pub renumbered: Arc<Notify>,
    /// Whether the engine has to drain. The engine of each Pod has a separate flag.
    pub leaving: Arc<AtomicBool>,
    /// Directory of checkpoints.
    pub checkpoints: std::path::PathBuf,
    /// Sampling ratio of traces, 0 to 1.
    pub sample_ratio: f64,
}

/// Runs a source until `stop` is cancelled, then writes a last checkpoint.
pub async fn run(plan: SourcePlan, view: watch::Receiver<EngineView>, context: SourceContext, stop: CancellationToken) {
    SourceTask::new(plan, view, context).run(stop).await;
}

struct SourceTask {
    plan: SourcePlan,
    context: SourceContext,
    view: watch::Receiver<EngineView>,
    label: SourceLabel,
    /// The ingest core. `None` until the first registration or a checkpoint gives the cluster's seed.
    core: Option<Source>,
    reader: EventReader,
    writer: BatchWriter,
    registration: SourceRegistration,
    spec_cache: SpecCache,
    checkpoint: CheckpointFile,
    /// Whether the core's state has changed since the last checkpoint.
    dirty: bool,
    next_checkpoint: Instant,
    /// The degraded reason that was logged last, and when.
    logged_reason: Option<(DegradedReason, Instant)>,
    ticks: u32,
    /// The progress that the status shows.
    shown_progress: Progress,
}

/// Sequence number of the last applied message, number of changes that are in no batch yet, and sequence number of the
/// last batch.
type Progress = (Option<u64>, u64, Option<u64>);

impl SourceTask {
    fn new(plan: SourcePlan, view: watch::Receiver<EngineView>, context: SourceContext) -> Self {
        let checkpoint = plan.checkpoint(&context.checkpoints, context.limits.max_checkpoint_bytes);
        let label = SourceLabel {
            source: plan.name.clone(),
        };
        Self {
            reader: EventReader::new(&plan, &context),
            writer: BatchWriter::new(&context, &plan.pool),
            registration: SourceRegistration::new(context.uplink.clone()),
            spec_cache: SpecCache::default(),
            next_checkpoint: Instant::now() + Duration::from_millis(context.poll.checkpoint_interval_ms),
            core: None,
            dirty: false,
            logged_reason: None,
            ticks: 0,
            shown_progress: (None, 0, None),
            plan,
            context,
            view,
            label,
            checkpoint,
        }
    }

    async fn run(mut self, stop: CancellationToken) {
        self.restore();
        let mut stream = self.context.uplink.state();
        stream.mark_changed();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.engine_changed();
        loop {
            tokio::select! {
                () = stop.cancelled() => break,
                input = self.reader.next() => {
                    if let Some(core) = &mut self.core {
                        // The core requests a replay of an idle engine every second. Without a message in the response,
                        // a new checkpoint would equal the previous checkpoint.
                        self.dirty |= self.reader.apply(core, input, &self.context, &self.label, MESSAGES_PER_TURN);
                    }
                }
                reply = self.registration.next_reply() => match reply {
                    IndexReply::Registration(result) => self.registration_finished(result),
                    IndexReply::Message(message) => self.apply_messages(message),
                },
                changed = self.view.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    self.engine_changed();
                }
                changed = stream.changed() => {
                    if changed.is_err() {
                        break;
                    }
                    let state = *stream.borrow_and_update();
                    self.stream_changed(state);
                }
                _ = ticks.tick() => {
                    let now = self.context.clock.now();
                    if let Some(core) = &mut self.core {
                        core.tick(now);
                    }
                    self.ticks = self.ticks.wrapping_add(1);
                    if self.ticks.is_multiple_of(PUBLISH_TICKS) {
                        self.publish();
                    }
                    self.checkpoint_if_due().await;
                }
            }
            self.execute_effects();
            self.show_progress();
        }
        self.write_checkpoint().await;
        self.remove_from_status();
    }

    /// Executes the core's effects, sends the batches, and registers the source if needed.
    fn execute_effects(&mut self) {
        let now = self.context.clock.now();
        if let Some(core) = &mut self.core {
            while let Some(effect) = core.poll_effect() {
                match effect {
                    Effect::RequestReplay { from } => {
                        self.context.metrics.replays.get_or_create(&self.label).inc();
                        self.reader.request_replay(core, from, now);
                    }
                    Effect::Reregister => {
                        tracing::info!(source = %self.plan.name, "engine restarted; dropping its cached blocks");
                        self.registration.start_new_incarnation();
                    }
                    Effect::Stop { current } => {
                        tracing::warn!(
                            source = %self.plan.name, incarnation = current.0,
                            "another agent has taken over this source; this agent stops reporting it"
                        );
                        self.registration.fenced();
                    }
                }
            }
            if self.registration.is_registered() {
                self.dirty |= self.writer.send(|| core.next_batch(now).cloned());
            }
        }
        let spec = self.describe();
        let resume = self.core.as_ref().and_then(Source::resume);
        self.registration.register_if_needed(&spec, resume);
        // Without a core nothing can process events. On the first start the core needs the seed from the registration.
        if self.core.is_some() {
            self.reader.open();
        }
    }

    fn stream_changed(&mut self, state: StreamState) {
        if self.registration.stream_changed(state)
            && let Some(core) = &mut self.core
        {
            core.push_stream_lost();
        }
        self.writer.stream = self.registration.stream();
    }

    fn registration_finished(&mut self, result: Option<RegisterResult>) {
        let Some((registration, seed)) = self.registration.finish(&self.plan.name, result) else {
            return;
        };
        let now = self.context.clock.now();
        tracing::info!(
            source = %self.plan.name, id = registration.source.0, incarnation = registration.incarnation.0,
            resumed = registration.resumed, "source registered"
        );
        if self.core.as_ref().is_some_and(|core| core.config().seed != seed) {
            tracing::warn!(
                source = %self.plan.name,
                "the index belongs to another cluster than before; discarding the source's state"
            );
            self.core = None;
            self.reader = EventReader::new(&self.plan, &self.context);
        }
        let previous = self.core.as_ref().and_then(Source::registration);
        if previous.is_some_and(|previous| previous.source != registration.source) {
            self.context.renumbered.notify_one();
        }
        // Both numbers go back with a restored index.
        self.writer.last_batch = (registration.seq.0 > 0).then_some((registration.incarnation, registration.seq));
        let config = self.config(seed);
        let core = self.core.get_or_insert_with(|| Source::new(config, now));
        core.set_rank(self.plan.rank);
        let repairs = core.stats().full_repairs;
        core.registered(now, registration);
        if core.stats().full_repairs > repairs {
            tracing::info!(
                source = %self.plan.name,
                "the index doesn't continue where this source stopped; sending all blocks again"
            );
        }
        self.dirty = true;
        self.engine_changed();
    }

    /// Passes `first` and all further messages that have already arrived to the core.
    fn apply_messages(&mut self, first: IndexMessage) {
        let now = self.context.clock.now();
        let Some(core) = &mut self.core else { return };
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
                    core.acked(now, incarnation, seq, &outcome);
                    self.dirty = true;
                }
                IndexMessage::CachedPrefix { root, keys, tokens } => {
                    core.cached_tokens(root, &keys, tokens);
                    self.dirty = true;
                }
                IndexMessage::Prompt(prompt) => {
                    core.prompt_sent(prompt);
                    self.dirty = true;
                }
                IndexMessage::MissedBlock(key) => {
                    core.missed_block(key);
                    self.dirty = true;
                }
                IndexMessage::Audit {
                    incarnation,
                    seq,
                    holders,
                } => {
                    if self.registration.is_current(incarnation)
                        && core.audit(now, seq, &holders) == AuditOutcome::Mismatch
                    {
                        tracing::warn!(
                            source = %self.plan.name,
                            "audit found a difference between the index and this source; sending all blocks again"
                        );
                        self.context.metrics.index_mismatches.get_or_create(&self.label).inc();
                    }
                }
            }
            next = self.registration.try_next_message();
        }
    }

    /// Passes the latest state of the engine to the core and the registration.
    fn engine_changed(&mut self) {
        let now = self.context.clock.now();
        let view = self.view.borrow_and_update().clone();
        if let Some(core) = &mut self.core {
            if let Some(start) = view.start {
                core.process_started(now, start);
            }
            core.set_traits(view.traits);
            core.asleep(now, view.asleep);
            core.served(now, view.served);
        }
    }

    /// The current description of the source. After a change, the source registers again.
    fn describe(&mut self) -> Arc<SourceSpec> {
        let reuse = self.core.as_ref().map(Source::reuse).unwrap_or_default();
        let is_leaving = self.context.leaving.load(Ordering::Relaxed);
        let spec = self.spec_cache.of(&self.view.borrow().spec, reuse, is_leaving);
        if self.registration.spec_changed(&spec)
            && let Some(core) = &mut self.core
        {
            core.push_stream_lost();
        }
        spec
    }

    fn config(&self, seed: cairn_blocks::ClusterSeed) -> SourceConfig {
        SourceConfig {
            seed,
            pool: self.plan.pool.clone(),
            block_size: self.plan.block_size,
            tiers: self.plan.tiers.clone(),
            capacity_blocks: self.plan.capacity_blocks,
            multimodal: self.plan.multimodal,
            replay: self.plan.events.as_ref().is_some_and(|events| events.replay.is_some()),
            events: self.plan.events.is_some(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Release 0.9.0 wrote the golden file for a server of TensorRT-LLM, which it took for vLLM.
    #[test]
    fn checkpoint_of_another_engine_family_is_discarded() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/checkpoints");
        let plan = |hashes_salts| SourcePlan {
            name: String::new(),
            local_name: "http://127.0.0.1:41873#0".to_owned(),
            rank: 0,
            pool: "m".to_owned(),
            block_size: BlockSize::DEFAULT,
            tiers: vec![Tier::Gpu, Tier::Cpu, Tier::Shared],
            capacity_blocks: 0,
            multimodal: false,
            hashes_salts,
            events: None,
        };
        let read = |hashes_salts| plan(hashes_salts).checkpoint(&directory, 1 << 20).read();

        assert!(read(None).unwrap().is_some());
        assert!(read(Some(EngineType::Trtllm)).is_err());
    }
}
