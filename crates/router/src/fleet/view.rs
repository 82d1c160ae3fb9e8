//! The view: the router's copy of the index, built from the feed of any index node.
//!
//! If the node fails, falls silent or loses the quorum, the view subscribes to the next node. That node continues after
//! the view's log index if the digests at that index match, and sends a snapshot otherwise. The view installs the
//! snapshot or leaves the node, and so never applies entries of one history to the state of another (ADR 11). If no
//! node is reachable, the view keeps the last state and reports the outage.

mod member_sync;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use cairn_index::{Command, FeatureLevel, IndexState, LogIndex, Registry, codec};
use cairn_net::security::Credentials;
use cairn_net::{IndexMembers, cause_of};
use cairn_proto::limits::MESSAGE_BYTES_MAX;
use cairn_proto::v1;
use cairn_proto::v1::feed_client::FeedClient;
use cairn_routing::ViewState;
use http_body_util::BodyExt;
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::Notify;
use tower::ServiceExt;

use crate::metrics::{Metrics, Reason};

/// A node sends a frame at least every 250 ms. After this time without a whole frame, the view is no longer current, and leaves the node.
const SILENCE_MAX: Duration = Duration::from_millis(1_000);
/// If all other nodes were too slow, the view waits for frames that arrive in parts, until none was slow for this long.
const PATIENCE: Duration = Duration::from_secs(10);
/// A node is stale if its last contact with a quorum is older than this.
const STALE_MS: u64 = 1_000;
/// How long a stale node is kept once all nodes were found stale, before the others are tried again.
const STALE_PAUSE: Duration = Duration::from_secs(3);
/// Shortest and longest pause in ms after all nodes failed.
const BACKOFF_MS: (u64, u64) = (50, 1_000);
/// Rounds over all index nodes without success whose failures are logged. Then one warning follows, and silence.
const LOGGED_ROUNDS: u32 = 3;
/// Timeout for opening a feed.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long agents get to register with a restored or rebuilt index before the view gives up a pool that this index
/// lacks. Agents try a node at least every two seconds.
const REGISTRATION_GRACE: Duration = Duration::from_secs(10);
/// Largest accepted snapshot; 100 million block locations take about 1 GB.
const SNAPSHOT_BYTES_MAX: usize = 8 << 30;

/// The view, shared by the feed subscriber and all requests.
pub(crate) struct View {
    index: RwLock<IndexState>,
    /// Whether the configuration names index nodes.
    has_index: bool,
    started: Instant,
    /// Log index that was applied last.
    applied: AtomicU64,
    /// Whether the view has had all that was committed before the router started.
    has_caught_up: AtomicBool,
    /// Number of installed snapshots.
    snapshots: AtomicU64,
    /// When the last frame arrived, in ms after `started`.
    last_frame_ms: AtomicU64,
    /// Age of the node's last contact with a quorum, from the last frame.
    quorum_age_ms: AtomicU64,
    node: parking_lot::Mutex<String>,
    /// When the [`REGISTRATION_GRACE`] began; `None` while the view is current.
    grace_began: parking_lot::Mutex<Option<Instant>>,
    /// A [`ViewState`].
    state: AtomicU8,
    registry_changed: Arc<Notify>,
    configuration_changed: Notify,
}

/// Receives the part of the feed that isn't replicated.
pub(crate) trait LoadSink: Send + Sync {
    /// Load reports and reservations, in arrival order.
    fn on_frames(&self, frames: v1::SoftFrames);
    /// The view's state changed.
    fn on_view_state(&self, state: ViewState);
}

impl View {
    /// An empty view. The view notifies `registry_changed` after each change of the registry.
    pub(crate) fn new(has_index: bool, registry_changed: Arc<Notify>) -> Self {
        Self {
            index: RwLock::new(IndexState::new()),
            has_index,
            started: Instant::now(),
            applied: AtomicU64::new(0),
            snapshots: AtomicU64::new(0),
            last_frame_ms: AtomicU64::new(0),
            quorum_age_ms: AtomicU64::new(0),
            has_caught_up: AtomicBool::new(false),
            node: parking_lot::Mutex::new(String::new()),
            grace_began: parking_lot::Mutex::new(None),
            state: AtomicU8::new(0),
            registry_changed,
            configuration_changed: Notify::new(),
        }
    }

    /// Locks the index for reading.
    pub(crate) fn index(&self) -> RwLockReadGuard<'_, IndexState> {
        self.index.read()
    }

    /// The log index that was applied last; 0 before the first snapshot.
    pub(crate) fn applied(&self) -> u64 {
        self.applied.load(Ordering::Acquire)
    }

    /// How often a snapshot has replaced the index.
    pub(crate) fn snapshots(&self) -> u64 {
        self.snapshots.load(Ordering::Acquire)
    }

    /// Age of the view's data in ms: the time since the last frame plus the age of the node's last contact with a
    /// quorum. The age is 0 for a router without an index, which awaits no frames.
    pub(crate) fn age_ms(&self) -> u64 {
        if !self.has_index {
            return 0;
        }
        let last_frame = self.last_frame_ms.load(Ordering::Acquire);
        let now = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        now.saturating_sub(last_frame)
            .saturating_add(self.quorum_age_ms.load(Ordering::Acquire))
    }

    /// The node whose feed the view is subscribed to; empty if there is none.
    pub(crate) fn node(&self) -> String {
        self.node.lock().clone()
    }

    /// Whether the view is up to date.
    pub(crate) fn state(&self) -> ViewState {
        match self.state.load(Ordering::Acquire) {
            0 => ViewState::Absent,
            1 => ViewState::Last,
            _ => ViewState::Current,
        }
    }

    /// Whether the view has had all that was committed before the router started. A node that catches up serves older entries.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.has_caught_up.load(Ordering::Acquire)
    }

    /// A copy of the registry.
    pub(crate) fn registry(&self) -> Registry {
        self.index.read().registry().clone()
    }

    /// Waits until the view may have another configuration, or another state. Only one task may wait.
    pub(crate) async fn configuration_changed(&self) {
        self.configuration_changed.notified().await;
    }

    fn record_frame(&self, frame: &v1::FeedFrame) {
        let now = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_frame_ms.store(now, Ordering::Release);
        self.quorum_age_ms.store(frame.quorum_age_ms, Ordering::Release);
    }

    fn set_state(&self, state: ViewState, sink: &dyn LoadSink) {
        let code = match state {
            ViewState::Absent => 0,
            ViewState::Last => 1,
            ViewState::Current => 2,
        };
        if state == ViewState::Current {
            *self.grace_began.lock() = None;
        }
        if self.state.swap(code, Ordering::AcqRel) != code {
            sink.on_view_state(state);
            self.configuration_changed.notify_one();
        }
    }

    /// The state of a view without a usable feed.
    fn state_without_feed(&self) -> ViewState {
        if self.applied() == 0 {
            ViewState::Absent
        } else {
            ViewState::Last
        }
    }

    /// Applies the committed commands that aren't applied yet.
    fn apply(&self, entries: &v1::Entries) -> Result<(), FeedError> {
        for entry in &entries.entries {
            if entry.index <= self.applied() {
                continue;
            }
            let at = LogIndex(entry.index);
            if entry.command.is_empty() {
                self.index.write().skip_to(at);
                self.applied.store(entry.index, Ordering::Release);
            } else {
                let command = codec::decode_command(&entry.command).map_err(|e| FeedError::Entry(e.to_string()))?;
                let mut index = self.index.write();
                let before = index.registry().version;
                index.apply(at, &command);
                // Before the lock is released, because `status` reports the log index with the index's digest.
                self.applied.store(entry.index, Ordering::Release);
                if index.registry().version != before {
                    self.registry_changed.notify_one();
                }
                if matches!(command, Command::Operate { .. }) {
                    self.configuration_changed.notify_one();
                }
            }
        }
        Ok(())
    }

    /// Skips log entries without a command, after the feed has delivered all commands up to `at`.
    fn skip_to(&self, at: u64) {
        if at > self.applied() && self.applied() > 0 {
            self.index.write().skip_to(LogIndex(at));
            self.applied.store(at, Ordering::Release);
        }
    }

    /// Checks that routing may continue with a snapshot, if that doesn't continue the view.
    fn admit(&self, snapshot: &IndexState, has_quorum: bool, now: Instant) -> Result<(), FeedError> {
        let index = self.index.read();
        let (own, new) = (index.registry(), snapshot.registry());
        if own.seed.is_none() || (own.seed == new.seed && snapshot.applied() >= index.applied()) {
            return Ok(());
        }
        if !has_quorum || new.seed.is_none() {
            return Err(FeedError::Behind);
        }
        let served: BTreeSet<&String> = new.engines().map(|(_, worker)| &worker.pool).collect();
        if let Some((_, worker)) = own.engines().find(|(_, worker)| !served.contains(&worker.pool))
            && now < *self.grace_began.lock().get_or_insert(now) + REGISTRATION_GRACE
        {
            return Err(FeedError::Incomplete(worker.pool.clone()));
        }
        tracing::warn!(
            view_entry = index.applied().0,
            index_entry = snapshot.applied().0,
            "the index doesn't continue this router's view, as after a restore; loading it anew"
        );
        Ok(())
    }

    /// Replaces the index with a snapshot.
    fn install(&self, snapshot: IndexState) {
        let mut index = self.index.write();
        let old = std::mem::replace(&mut *index, snapshot);
        self.applied.store(index.applied().0, Ordering::Release);
        self.snapshots.fetch_add(1, Ordering::Release);
        drop(index);
        // Freed after the lock is released, because freeing a large index takes long.
        drop(old);
        self.configuration_changed.notify_one();
        self.registry_changed.notify_one();
    }
}

/// Why the view leaves a node.
#[derive(Debug, thiserror::Error)]
enum FeedError {
    #[error("the feed can't be opened: {0}")]
    Unreachable(String),
    #[error("the feed was interrupted: {0}")]
    Broken(String),
    #[error("the node closed the feed")]
    Closed,
    #[error("nothing arrived for {} ms", SILENCE_MAX.as_millis())]
    Silent,
    #[error("only a part of a frame arrived within {} ms", SILENCE_MAX.as_millis())]
    Slow,
    #[error("the node's last contact with a quorum was {0} ms ago")]
    Stale(u64),
    #[error("the node lacks what the view has, and no quorum confirms its state")]
    Behind,
    #[error("the index was replaced, and no engine of pool {0} has registered with it yet")]
    Incomplete(String),
    #[error("a command can't be decoded: {0}")]
    Entry(String),
    #[error("a snapshot can't be used: {0}")]
    Snapshot(String),
}

impl FeedError {
    /// Label value in metrics.
    fn label(&self) -> &'static str {
        match self {
            Self::Unreachable(_) => "unreachable",
            Self::Broken(_) => "broken",
            Self::Closed => "closed",
            Self::Silent => "silent",
            Self::Slow => "slow",
            Self::Stale(_) => "stale",
            Self::Behind => "behind",
            Self::Incomplete(_) => "incomplete",
            Self::Entry(_) | Self::Snapshot(_) => "unreadable",
        }
    }
}

/// Keeps the view up to date from the feed of one node at a time.
pub(crate) struct FeedSubscriber {
    /// The view.
    pub view: Arc<View>,
    /// Addresses of the index nodes.
    pub nodes: Arc<IndexMembers>,
    /// Credentials for the nodes.
    pub credentials: Credentials,
    /// This router's name.
    pub name: String,
    /// The accepted cluster; empty for any.
    pub cluster: String,
    /// Receives load reports and reservations.
    pub sink: Arc<dyn LoadSink>,
    /// Metrics.
    pub metrics: Metrics,
}

impl FeedSubscriber {
    /// Runs as long as the router.
    pub(crate) async fn run(self) {
        tokio::join!(
            self.follow(),
            member_sync::run(|| self.view.node(), &self.nodes, &self.credentials)
        );
    }

    async fn follow(&self) {
        let mut at = usize::try_from(rand::random::<u32>()).unwrap_or(0) % self.nodes.count().max(1);
        // Consecutive feeds that brought no progress.
        let mut failures: u32 = 0;
        // When all nodes were last found stale.
        let mut all_stale: Option<Instant> = None;
        // Feeds that were too slow, since the last one that lasted.
        let mut slow_feeds: usize = 0;
        loop {
            let before = self.view.applied();
            let may_leave_stale = all_stale.is_none_or(|since| since.elapsed() > STALE_PAUSE);
            let node = self.nodes.nth(at);
            let (began, is_patient) = (Instant::now(), slow_feeds + 1 >= self.nodes.count());
            let error = self.subscribe(&node, may_leave_stale, is_patient).await;
            if began.elapsed() > PATIENCE {
                slow_feeds = 0;
            }
            slow_feeds += usize::from(matches!(error, FeedError::Slow));
            if failures < LOGGED_ROUNDS * self.nodes.count() as u32 {
                tracing::info!(node, reason = %error, "switching to the next index node");
            } else {
                tracing::debug!(node, reason = %error, "switching to the next index node");
            }
            self.metrics
                .view_switches
                .get_or_create(&Reason { reason: error.label() })
                .inc();
            self.view.node.lock().clear();
            if !matches!(error, FeedError::Stale(_)) || self.nodes.count() == 1 {
                self.view.set_state(self.view.state_without_feed(), &*self.sink);
            }
            at = (at + 1) % self.nodes.count();
            let progressed = self.view.applied() != before;
            failures = if progressed { 0 } else { failures + 1 };
            if matches!(error, FeedError::Stale(_)) && failures as usize >= self.nodes.count() {
                all_stale = Some(Instant::now());
            }
            // The other nodes are tried immediately. After each round in which all failed, the pause doubles.
            let round = failures as usize / self.nodes.count();
            if failures == LOGGED_ROUNDS * self.nodes.count() as u32 {
                tracing::warn!(
                    reason = %error,
                    "no index node can be used; routing continues with what this router knows, and it keeps trying"
                );
            }
            if round > 0 {
                let pause = (BACKOFF_MS.0 << round.min(5)).min(BACKOFF_MS.1);
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
        }
    }

    /// Reads the feed of one node until the feed fails, or until the node is stale and `may_leave_stale` is set.
    async fn subscribe(&self, node: &str, may_leave_stale: bool, is_patient: bool) -> FeedError {
        let channel = match self.credentials.client_channel(node) {
            Ok(channel) => channel,
            Err(error) => return FeedError::Unreachable(error.to_string()),
        };
        // Tells a slow link from a silent one.
        let has_bytes = &Arc::new(AtomicBool::new(false));
        let channel = channel.map_response(|response| {
            let has_bytes = Arc::clone(has_bytes);
            response.map(|body| body.inspect_frame(move |_| has_bytes.store(true, Ordering::Relaxed)))
        });
        let mut client = FeedClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let request = {
            let index = self.view.index();
            v1::FollowRequest {
                follower: self.name.clone(),
                cluster: self.cluster.clone(),
                applied_index: self.view.applied(),
                digest: if self.view.applied() == 0 { 0 } else { index.digest().0 },
                feature_level: FeatureLevel::LATEST.0,
            }
        };
        let opened = tokio::time::timeout(CONNECT_TIMEOUT, client.follow(request)).await;
        let mut stream = match opened {
            Err(_) => return FeedError::Unreachable(format!("no response within {} s", CONNECT_TIMEOUT.as_secs())),
            Ok(Err(status)) => return FeedError::Unreachable(cause_of(&status)),
            Ok(Ok(response)) => response.into_inner(),
        };
        let subscribed = Instant::now();
        // The chunks of an incomplete snapshot.
        let mut snapshot: Vec<u8> = Vec::new();
        let mut patient_since = is_patient.then_some(subscribed);
        let mut is_late = false;
        loop {
            has_bytes.store(false, Ordering::Relaxed);
            let frame = match tokio::time::timeout(SILENCE_MAX, stream.message()).await {
                Err(_) if !has_bytes.load(Ordering::Relaxed) => return FeedError::Silent,
                Err(_) if patient_since.is_none_or(|since| since.elapsed() > PATIENCE) => return FeedError::Slow,
                Err(_) => {
                    (patient_since, is_late) = (Some(Instant::now()), true);
                    self.view.set_state(self.view.state_without_feed(), &*self.sink);
                    continue;
                }
                Ok(Err(status)) => return FeedError::Broken(cause_of(&status)),
                Ok(Ok(None)) => return FeedError::Closed,
                Ok(Ok(Some(frame))) => frame,
            };
            if let Err(error) = self.on_frame(node, &frame, &mut snapshot).await {
                return error;
            }
            // Neither a late frame nor a part of a snapshot makes the view current.
            let is_fresh = !std::mem::take(&mut is_late) && snapshot.is_empty();
            if is_fresh {
                self.view.record_frame(&frame);
            }
            if snapshot.is_empty() {
                self.view.skip_to(frame.applied_index);
            }
            if let Some(v1::feed_frame::Frame::Soft(frames)) = frame.frame {
                self.sink.on_frames(frames);
            }
            if frame.quorum_age_ms <= STALE_MS {
                if is_fresh && self.view.applied() > 0 {
                    if !frame.is_behind && !self.view.has_caught_up.swap(true, Ordering::AcqRel) {
                        self.view.configuration_changed.notify_one();
                    }
                    self.view.set_state(ViewState::Current, &*self.sink);
                }
            } else if self.nodes.count() > 1 && (may_leave_stale || subscribed.elapsed() > STALE_PAUSE) {
                return FeedError::Stale(frame.quorum_age_ms);
            } else {
                self.view.set_state(self.view.state_without_feed(), &*self.sink);
            }
            self.metrics
                .view_applied_index
                .set(i64::try_from(self.view.applied()).unwrap_or(i64::MAX));
        }
    }

    async fn on_frame(&self, node: &str, frame: &v1::FeedFrame, snapshot: &mut Vec<u8>) -> Result<(), FeedError> {
        use v1::feed_frame::Frame;
        match &frame.frame {
            Some(Frame::Entries(entries)) => self.view.apply(entries)?,
            Some(Frame::Snapshot(chunk)) => {
                if snapshot.len() + chunk.data.len() > SNAPSHOT_BYTES_MAX {
                    return Err(FeedError::Snapshot(format!(
                        "it has more than {SNAPSHOT_BYTES_MAX} bytes"
                    )));
                }
                snapshot.extend_from_slice(&chunk.data);
                if chunk.last {
                    let bytes = std::mem::take(snapshot);
                    let mut index = Self::decode(chunk.digest, bytes).await?;
                    index.skip_to(LogIndex(chunk.snapshot_index));
                    self.view
                        .admit(&index, frame.quorum_age_ms <= STALE_MS, Instant::now())?;
                    self.view.install(index);
                }
            }
            Some(Frame::Idle(_) | Frame::Soft(_)) | None => {}
        }
        let mut current = self.view.node.lock();
        if current.as_str() != node {
            node.clone_into(&mut current);
        }
        Ok(())
    }

    async fn decode(digest: u64, bytes: Vec<u8>) -> Result<IndexState, FeedError> {
        let decoded = tokio::task::spawn_blocking(move || {
            let index = codec::decode_snapshot(std::io::BufReader::new(bytes.as_slice())).map_err(|e| e.to_string())?;
            let found = index.digest().0;
            if digest != 0 && found != digest {
                return Err(format!("its digest is {found:016x} instead of {digest:016x}"));
            }
            Ok(index)
        });
        decoded
            .await
            .map_err(|e| FeedError::Snapshot(e.to_string()))?
            .map_err(FeedError::Snapshot)
    }
}

#[cfg(test)]
mod tests {
    use cairn_blocks::ClusterSeed;

    use super::*;

    /// An index with engines, and a view that has followed the index for 100 more entries.
    fn backup_and_view() -> (IndexState, View) {
        let bytes = include_bytes!(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../index/tests/golden/snapshot_v1.bin"
        ));
        let backup = codec::decode_snapshot(&bytes[..]).unwrap();
        let view = View::new(true, Arc::default());
        view.install(backup.clone());
        view.skip_to(view.applied() + 100);
        (backup, view)
    }

    #[test]
    fn older_snapshot_needs_a_quorum_and_a_cluster() {
        let (mut backup, view) = backup_and_view();
        let admit =
            |index: &IndexState, has_quorum| view.admit(index, has_quorum, Instant::now()).map_err(|e| e.label());
        assert_eq!(admit(&backup, true), Ok(()));
        assert_eq!(admit(&backup, false), Err("behind"));
        assert_eq!(admit(&IndexState::new(), true), Err("behind"));
        backup.skip_to(LogIndex(view.applied()));
        assert_eq!(admit(&backup, false), Ok(()));
    }

    #[test]
    fn index_without_a_known_pool_waits_for_its_agents() {
        let (_, view) = backup_and_view();
        let mut rebuilt = IndexState::new();
        let (cluster, seed) = ("new".to_owned(), ClusterSeed(4711));
        rebuilt.apply(LogIndex(view.applied() + 1), &Command::InitCluster { cluster, seed });
        let start = Instant::now();
        let admit = |after| view.admit(&rebuilt, true, start + after).map_err(|e| e.label());
        assert_eq!(admit(Duration::ZERO), Err("incomplete"));
        assert_eq!(admit(REGISTRATION_GRACE / 2), Err("incomplete"));
        assert_eq!(admit(REGISTRATION_GRACE), Ok(()));
    }
}
