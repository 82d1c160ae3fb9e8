//! Exchanges load with the rest of the cluster, outside the replicated log.
//!
//! Load reports of agents and reservations of other routers arrive through the feed. This router's own reservations are
//! sent to one index node as the relay.

mod classes;
pub(crate) mod readings;
mod slack;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use cairn_blocks::BlockKey;
use cairn_index::WorkerId;
use cairn_net::IndexMembers;
use cairn_net::security::Credentials;
use cairn_proto::limits::MESSAGE_BYTES_MAX;
use cairn_proto::v1;
use cairn_proto::v1::soft_client::SoftClient;
use cairn_routing::{
    Counters, Death, Fingerprint, LoadReport, MediaSize, Micros, Phase, PoolQueue, PromptTokens, RemoteReservation,
    RouterFrame, RouterName, Routing, Setting, SpeculativePrefix, ViewState, Work, WorkerEvent,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use crate::fleet::Fleet;
use crate::fleet::cluster::Cluster;
use crate::fleet::common_pauses::{LONG_PREFILL_TOKENS, Reading};
use crate::fleet::pool::Worker;
use crate::fleet::routing_core::RoutingCore;
use crate::fleet::view::LoadSink;
use crate::metrics::{Metrics, Reason};

/// Shortest time between two frames, unless one is urgent.
const FRAME_INTERVAL: Duration = Duration::from_micros(cairn_routing::FRAME_INTERVAL.0);
/// Time after which an unchanged frame is repeated while there are reservations. Other routers drop the reservations a
/// second after the last frame.
const FRAME_REPEAT: Duration = Duration::from_millis(300);
/// Longest wait for a change while there are no reservations.
const IDLE_WAIT: Duration = Duration::from_secs(3_600);
/// Maximum number of frames that wait for a slow index node. More would be outdated on arrival.
const FRAMES_QUEUED_MAX: usize = 4;
/// Maximum number of reuse reports between two frames; further reports are dropped.
const REUSE_REPORTS_MAX: usize = 256;
/// Maximum number of block keys in these reports: 2 MiB, a quarter of a message.
const REUSE_KEYS_MAX: usize = 256 << 10;
/// Longest time to live of a speculative prefix that the protocol allows.
const TTL_MS_MAX: u64 = 60_000;

/// The exchange of load.
pub(crate) struct LoadSync {
    cluster: Arc<Cluster>,
    routing: Arc<RoutingCore>,
    metrics: Metrics,
    /// Sent with the next frame.
    reuse_reports: Mutex<Vec<v1::Reused>>,
    /// Sent with the next frame.
    notes: Mutex<Option<v1::RouterNotes>>,
    frame_wanted: Notify,
    pub readings: readings::Readings,
}

impl LoadSync {
    /// Connects the feed's load with the routing core.
    pub(crate) fn new(cluster: Arc<Cluster>, routing: Arc<RoutingCore>, metrics: Metrics) -> Self {
        Self {
            cluster,
            routing,
            metrics,
            reuse_reports: Mutex::default(),
            notes: Mutex::default(),
            frame_wanted: Notify::new(),
            readings: Default::default(),
        }
    }

    /// Reports which blocks an engine reused, so that the agent can verify blocks after lost events.
    pub(crate) fn report_reuse(&self, report: v1::Reused) {
        let mut reports = self.reuse_reports.lock();
        if reports.contains(&report) {
            return;
        }
        let keys_of = |r: &v1::Reused| r.keys.len() + r.end.as_ref().map_or(0, |end| end.keys.len());
        let keys = reports.iter().map(keys_of).sum::<usize>() + keys_of(&report);
        if reports.len() < REUSE_REPORTS_MAX && keys <= REUSE_KEYS_MAX {
            reports.push(report);
        } else {
            self.count_limit("reused");
        }
    }

    /// Like [`LoadSync::report_reuse`], without waiting for the next change of a reservation.
    pub(crate) fn report_at_once(&self, report: v1::Reused) {
        self.report_reuse(report);
        self.frame_wanted.notify_one();
    }

    /// Tells the index and the other routers this router's findings and adapters.
    pub(crate) fn send_notes(&self, notes: v1::RouterNotes) {
        *self.notes.lock() = Some(notes);
        self.frame_wanted.notify_one();
    }

    fn count_limit(&self, reason: &'static str) {
        self.metrics.bounded.get_or_create(&Reason { reason }).inc();
    }

    /// Sends this router's reservations to one of `nodes` at a time, for as long as the router runs.
    pub(crate) async fn publish(self: Arc<Self>, nodes: Arc<IndexMembers>, credentials: Credentials) {
        let mut at = usize::try_from(rand::random::<u32>()).unwrap_or(0) % nodes.count().max(1);
        loop {
            let node = nodes.nth(at);
            if let Ok(channel) = credentials.client_channel(&node) {
                let mut client = SoftClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX);
                let (frames, queue) = mpsc::channel(FRAMES_QUEUED_MAX);
                let call = client.publish(ReceiverStream::new(queue));
                tokio::select! {
                    ended = call => {
                        if let Err(status) = ended {
                            tracing::debug!(
                                node,
                                reason = status.message(),
                                "publishing reservations failed; trying the next index node"
                            );
                        }
                    }
                    () = self.make_frames(frames) => {}
                }
            }
            at = (at + 1) % nodes.count();
            tokio::time::sleep(FRAME_REPEAT).await;
        }
    }

    /// Makes a frame after each change, at most one per [`FRAME_INTERVAL`] unless it is urgent. Returns when the receiver is closed.
    async fn make_frames(&self, frames: mpsc::Sender<v1::SoftFrames>) {
        let mut wait = FRAME_REPEAT;
        loop {
            tokio::select! {
                _ = tokio::time::timeout(wait, self.routing.reservations_changed()) => {}
                () = self.frame_wanted.notified() => {}
            }
            let frame = {
                let mut routing = self.routing.lock();
                let frame = routing.frame(self.routing.now());
                wait = lifetime(&frame, routing.status().reservations() > 0);
                frame
            };
            let pause = Duration::from_micros(frame.pause().0);
            let reuse_reports = std::mem::take(&mut *self.reuse_reports.lock());
            let message = v1::SoftFrames {
                frames: std::iter::once(v1::soft_frame::Frame::Router(to_proto(frame, self.notes.lock().take())))
                    .chain(reuse_reports.into_iter().map(v1::soft_frame::Frame::Reused))
                    .map(|frame| v1::SoftFrame { frame: Some(frame) })
                    .collect(),
                relayed: false,
            };
            match frames.try_send(message) {
                Ok(()) => {}
                Err(mpsc::error::TrySendError::Full(_)) => self.count_limit("soft"),
                Err(mpsc::error::TrySendError::Closed(_)) => return,
            }
            let sent = tokio::time::Instant::now();
            let urgent = tokio::time::timeout(FRAME_INTERVAL, self.routing.frame_urgent());
            if urgent.await.is_ok() && sent.elapsed() < pause {
                tokio::time::sleep_until(sent + pause).await;
            }
        }
    }
}

/// How long a frame holds if no reservation changes, beyond the [`FRAME_INTERVAL`]. After the last reservation has ended, one frame without
/// reservations informs the others.
fn lifetime(frame: &RouterFrame, has_reservations: bool) -> Duration {
    // Other routers time their own prompts by the work that is left.
    if frame.workers.iter().any(|worker| worker.prefill_work > Work(1)) {
        Duration::ZERO
    } else if has_reservations
        || !frame.queues.is_empty()
        || !frame.prefixes.is_empty()
        || !frame.deaths.is_empty()
        || !frame.hand_overs.is_empty()
    {
        FRAME_REPEAT
    } else {
        IDLE_WAIT
    }
}

impl LoadSink for LoadSync {
    fn on_frames(&self, frames: v1::SoftFrames) {
        let now = self.routing.now();
        let mut routing = self.routing.lock();
        for frame in frames.frames {
            match frame.frame {
                Some(v1::soft_frame::Frame::Load(load)) => {
                    let fleet = self.cluster.fleet();
                    let worker = fleet.by_source(&load.source);
                    let known = worker.and_then(|id| Some((id, fleet.worker(id)?)));
                    let Some((worker, (pool, rank))) = known else { continue };
                    let engine = &rank.engine;
                    self.metrics.savings.engines.on_load_report(worker, &pool.name, &load);
                    engine.pause.report_asleep(load.asleep);
                    engine.adapter_slots.store(load.adapter_slots, Ordering::Relaxed);
                    let was_asleep = routing.status().worker(worker).is_some_and(|facts| facts.asleep);
                    let mut handle = |event: WorkerEvent<'_>| routing.handle_worker(now, worker, event);
                    if load.asleep {
                        handle(WorkerEvent::CacheLost);
                    }
                    if was_asleep != engine.is_asleep() {
                        handle(WorkerEvent::Changed(&|facts| facts.asleep = engine.is_asleep()));
                    }
                    let report = LoadReport {
                        running: load.running,
                        waiting: load.waiting,
                        kv_usage: load.kv_usage,
                        age: Micros::from_ms(u64::from(load.age_ms)),
                        generated_tokens: load.generated_tokens,
                    };
                    handle(WorkerEvent::Load(report));
                    handle(WorkerEvent::AdapterSlots {
                        slots: load.adapter_slots,
                        running: &load.running_adapters,
                    });
                    if let Some(tokens) = load.processed_tokens {
                        let kv_usage = load.kv_usage;
                        handle(WorkerEvent::Counters {
                            counters: Counters { tokens, kv_usage },
                            age: report.age,
                        });
                    }
                    if load.healthy && report.age <= cairn_routing::REPORT_TTL {
                        engine.run.report(load.run);
                        self.readings.note(worker, report, &routing.status().load(worker));
                    }
                    watch_pauses(&routing, &fleet, rank, &load, now.since(report.age));
                    if engine.report_run(load.max_model_len, load.processed_tokens.is_some()) {
                        engine.check_now();
                        self.cluster.rebuild();
                    }
                }
                Some(v1::soft_frame::Frame::Router(mut frame)) => {
                    let url = frame.notes.as_ref().map(|notes| notes.url.as_str());
                    self.cluster
                        .routers
                        .heard(&frame.router, url, std::time::Instant::now());
                    if let Some(notes) = frame.notes.take() {
                        self.cluster.memory.last_tenants.merge(notes.last_tenants);
                        if self.cluster.memory.merge_notes(notes.adapters, notes.unknown_before_ms) {
                            self.cluster.rebuild();
                        }
                    }
                    routing.handle_frame(now, &from_proto(frame));
                }
                Some(v1::soft_frame::Frame::Reused(_)) | None => {}
            }
        }
    }

    fn on_view_state(&self, state: ViewState) {
        tracing::info!(?state, "the state of the view changed");
        self.routing.configure(Setting::View(state));
    }
}

/// Passes a load report to the search for groups that nobody has marked.
fn watch_pauses(routing: &Routing, fleet: &Fleet, rank: &Worker, report: &v1::LoadReport, at: Micros) {
    let counters = report.generated_tokens.zip(report.processed_tokens);
    let Some((generated, processed)) = counters.filter(|_| rank.spec.ranks > 1 && rank.group().is_none()) else {
        return;
    };
    let status = routing.status(at);
    let prefill_tokens = |worker: WorkerId| status.load(worker).prefill_tokens().0;
    let mut siblings = fleet.siblings_of(rank);
    let reading = Reading {
        at,
        running: report.running,
        generated,
        prompted: processed.saturating_sub(generated),
        has_prefill: report.waiting > 0 || prefill_tokens(rank.id) > 0,
        has_busy_sibling: report.running > 0 && siblings.any(|other| prefill_tokens(other) >= LONG_PREFILL_TOKENS),
    };
    rank.engine.pauses.lock().on_reading(rank.spec.rank, reading);
}

fn from_proto(frame: v1::RouterFrame) -> RouterFrame {
    let turn = |turn: v1::Turn| cairn_routing::Turn {
        mark: BlockKey(turn.mark),
        previous: turn.previous.map(BlockKey),
        worker: WorkerId(turn.worker),
        copied_to: turn.copied_to.map(WorkerId),
        is_uncomputed: turn.is_uncomputed,
        tokens: turn.tokens,
        own_tokens: turn.own_tokens,
        prefill_us: turn.prefill_us.into(),
        lost_us: turn.lost_us.into(),
        waited: Micros::from_ms(turn.waited_ms.into()),
        lost_tokens: turn.lost_tokens,
        is_admitted: !turn.is_unadmitted,
        is_background: turn.is_background,
        phase: match (turn.has_ended, turn.has_returned) {
            (false, _) => Phase::Started,
            (true, false) => Phase::Ended,
            (true, true) => Phase::Returned,
        },
    };
    let awaited = |w: v1::AwaitedWorker| (WorkerId(w.worker), (w.class, Micros(w.waited_us)));
    let queue = |queue: v1::PoolQueue| PoolQueue {
        awaited: queue.awaited.into_iter().map(awaited).collect(),
        pool: queue.pool,
        beginning: queue.beginning,
        continuing: queue.continuing,
        longest_wait: Micros::from_ms(queue.longest_wait_ms.into()),
    };
    let death = |death: v1::Death| Death {
        request: Fingerprint(death.request),
        engine: death.engine,
        is_doubtful: death.is_doubtful,
    };
    let hand_over = |hand_over: v1::HandOver| cairn_routing::HandOver {
        worker: WorkerId(hand_over.worker),
        time_left: Micros::from_ms(hand_over.time_left_ms.into()),
    };
    let media_size = |size: v1::MediaSize| MediaSize {
        key: BlockKey(size.key),
        tokens: size.tokens,
    };
    RouterFrame {
        media_sizes: frame.media_sizes.into_iter().map(media_size).collect(),
        classes: frame.classes.into_iter().map(classes::from_proto).collect(),
        hand_overs: frame.hand_overs.into_iter().map(hand_over).collect(),
        deaths: frame.deaths.into_iter().map(death).collect(),
        turns: frame.turns.into_iter().map(turn).collect(),
        queues: frame.queues.into_iter().map(queue).collect(),
        router: RouterName(frame.router),
        boot: frame.boot,
        n: frame.n,
        workers: frame
            .workers
            .into_iter()
            .map(|w| RemoteReservation {
                worker: WorkerId(w.worker),
                requests: w.requests,
                prefill_work: Work(w.prefill_tokens),
                slack: w.slack.into_iter().map(slack::from_proto).collect(),
                waiting: w.waiting,
                extra_sequences: w.extra_sequences,
                prefill_tokens: PromptTokens(w.waiting_tokens),
                done_tokens: PromptTokens(w.done_tokens),
                sent_work: Work(w.sent_work),
                context_tokens: w.context_tokens,
                coming_tokens: w.coming_tokens,
                decode_tokens: w.decode_tokens,
            })
            .collect(),
        prefixes: frame
            .prefixes
            .into_iter()
            .map(|p| SpeculativePrefix {
                worker: WorkerId(p.worker),
                keys: p.keys.into_iter().map(BlockKey).collect(),
                stride: p.stride,
                first: p.first,
                ttl: Micros::from_ms(u64::from(p.ttl_ms)),
                ready: p.ready,
            })
            .collect(),
    }
}

fn to_proto(frame: RouterFrame, notes: Option<v1::RouterNotes>) -> v1::RouterFrame {
    let small = |number: u64| u32::try_from(number).unwrap_or(u32::MAX);
    let turn = |turn: cairn_routing::Turn| v1::Turn {
        mark: turn.mark.0,
        previous: turn.previous.map(|mark| mark.0),
        worker: turn.worker.0,
        copied_to: turn.copied_to.map(|worker| worker.0),
        is_uncomputed: turn.is_uncomputed,
        tokens: turn.tokens,
        own_tokens: turn.own_tokens,
        prefill_us: small(turn.prefill_us),
        lost_us: small(turn.lost_us),
        waited_ms: small(turn.waited.0 / 1_000),
        has_ended: turn.phase != Phase::Started,
        has_returned: turn.phase == Phase::Returned,
        lost_tokens: turn.lost_tokens,
        is_unadmitted: !turn.is_admitted,
        is_background: turn.is_background,
    };
    let awaited = |(WorkerId(worker), (class, Micros(waited_us)))| v1::AwaitedWorker {
        worker,
        class,
        waited_us,
    };
    let queue = |queue: PoolQueue| v1::PoolQueue {
        awaited: queue.awaited.into_iter().map(awaited).collect(),
        pool: queue.pool,
        beginning: queue.beginning,
        continuing: queue.continuing,
        longest_wait_ms: small(queue.longest_wait.0 / 1_000),
    };
    let death = |death: Death| v1::Death {
        request: death.request.0,
        engine: death.engine,
        is_doubtful: death.is_doubtful,
    };
    let hand_over = |hand_over: cairn_routing::HandOver| v1::HandOver {
        worker: hand_over.worker.0,
        time_left_ms: small(hand_over.time_left.0 / 1_000),
    };
    let media_size = |size: MediaSize| v1::MediaSize {
        key: size.key.0,
        tokens: size.tokens,
    };
    v1::RouterFrame {
        notes,
        media_sizes: frame.media_sizes.into_iter().map(media_size).collect(),
        classes: frame.classes.into_iter().map(classes::to_proto).collect(),
        hand_overs: frame.hand_overs.into_iter().map(hand_over).collect(),
        deaths: frame.deaths.into_iter().map(death).collect(),
        turns: frame.turns.into_iter().map(turn).collect(),
        queues: frame.queues.into_iter().map(queue).collect(),
        router: frame.router.0,
        boot: frame.boot,
        n: frame.n,
        workers: frame
            .workers
            .into_iter()
            .map(|w| v1::WorkerReservation {
                worker: w.worker.0,
                requests: w.requests,
                prefill_tokens: w.prefill_work.0,
                slack: w.slack.iter().map(slack::to_proto).collect(),
                waiting: w.waiting,
                extra_sequences: w.extra_sequences,
                waiting_tokens: w.prefill_tokens.0,
                done_tokens: w.done_tokens.0,
                sent_work: w.sent_work.0,
                context_tokens: w.context_tokens,
                coming_tokens: w.coming_tokens,
                decode_tokens: w.decode_tokens,
            })
            .collect(),
        prefixes: frame
            .prefixes
            .into_iter()
            .map(|p| v1::SpeculativePrefix {
                worker: p.worker.0,
                keys: p.keys.into_iter().map(|key| key.0).collect(),
                stride: p.stride,
                ttl_ms: u32::try_from((p.ttl.0 / 1_000).min(TTL_MS_MAX)).unwrap_or(u32::MAX),
                first: p.first,
                ready: p.ready,
            })
            .collect(),
    }
}
