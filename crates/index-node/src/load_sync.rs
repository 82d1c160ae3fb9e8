//! Keeps the latest load report of each engine and the reservations of each router, and sends them to feed subscribers.
//!
//! This ephemeral state isn't in the log. Each frame is complete and has a version `(boot, n)`: the next frame makes up
//! for a lost frame, and older versions are ignored. Frames of silent senders expire.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cairn_proto::v1::soft_frame::Frame;
use cairn_proto::v1::{
    Finding, LoadReport, LockstepGroup, PoolEngine, PoolSummary, Reused, RouterNotes, RoutersReply, SoftFrame,
    SoftFrames,
};
use parking_lot::Mutex;
use tokio::sync::broadcast::{self, error::RecvError};

use crate::known_routers::{self, KnownRouters};

/// Reservations of a router expire this long after the router's last frame.
const ROUTER_TTL: Duration = Duration::from_secs(1);
/// A load report expires after this time. Agents send one at least every second.
const LOAD_TTL: Duration = Duration::from_secs(10);
/// Findings of a router expire after this time. Routers repeat findings every two seconds.
const FINDINGS_TTL: Duration = Duration::from_secs(6);
/// The known routers are saved at least this often, because the file's time says how old they are.
const ROUTERS_SAVED_EVERY: Duration = Duration::from_secs(60);
/// Maximum number of findings in a status.
const FINDINGS_MAX: usize = 1_000;
/// Maximum number of engines and routers whose frames are kept.
const LOADS_MAX: usize = 65_536;
const ROUTERS_MAX: usize = 1_024;
/// Maximum number of groups of frames that wait for a slow receiver. Above that, the receiver misses the oldest groups.
const BACKLOG: usize = 1_024;
/// A router's frame waits at most this long for other frames. Until it arrives, other routers may choose the same workers.
const ROUTER_COLLECT_FOR: Duration = Duration::from_millis(1);
/// A collection ends once it has this number of frames.
const COLLECTED_MAX: usize = 1_024;

/// Frames that arrived together.
pub(crate) type Group = Arc<Vec<SoftFrame>>;

#[derive(Clone)]
struct Entry {
    version: (u64, u64),
    at: Instant,
    frame: SoftFrame,
}

#[derive(Default)]
struct Table {
    loads: HashMap<String, Entry>,
    routers: HashMap<String, Entry>,
    /// The last findings of each router.
    findings: HashMap<String, (Instant, RouterNotes)>,
    known_routers: KnownRouters,
}

/// How many frames of a group were accepted or ignored.
#[derive(Default, Debug, PartialEq, Eq, Clone, Copy)]
pub(crate) struct Counts {
    /// Accepted.
    pub(crate) new: usize,
    /// Ignored: not newer than the kept frame.
    pub(crate) old: usize,
    /// Ignored: too many senders.
    pub(crate) full: usize,
}

/// Receives the frames that arrive within a `time` after the `first` ones, or within [`ROUTER_COLLECT_FOR`] after a router's frame. Also
/// returns whether the receiver has missed any.
pub(crate) async fn collect(
    first: Result<Group, RecvError>,
    groups: &mut broadcast::Receiver<Group>,
    time: Duration,
) -> (Vec<SoftFrame>, bool) {
    let mut frames = Vec::new();
    let mut has_missed = false;
    let mut closes = tokio::time::Instant::now() + time;
    let mut next = Some(first);
    while let Some(received) = next {
        match received {
            Ok(group) => {
                if group.iter().any(|frame| matches!(frame.frame, Some(Frame::Router(_)))) {
                    closes = closes.min(tokio::time::Instant::now() + ROUTER_COLLECT_FOR);
                }
                frames.extend(Arc::unwrap_or_clone(group));
            }
            Err(RecvError::Lagged(_)) => has_missed = true,
            Err(RecvError::Closed) => break,
        }
        if frames.len() >= COLLECTED_MAX {
            break;
        }
        next = tokio::time::timeout_at(closes, groups.recv()).await.ok();
    }
    (frames, has_missed)
}

/// The kept frames, and the channels that distribute new frames.
pub(crate) struct LoadHub {
    table: Mutex<Table>,
    feed: broadcast::Sender<Group>,
    /// Frames from clients of this node, for the other nodes.
    relay: broadcast::Sender<Group>,
    /// Reports of reused blocks, for the agents that are connected to this node.
    reused: broadcast::Sender<Arc<Reused>>,
    /// The file of the known routers, and when it was last written.
    routers_file: Option<Mutex<(PathBuf, Instant)>>,
}

impl Default for LoadHub {
    fn default() -> Self {
        Self {
            table: Mutex::default(),
            feed: broadcast::Sender::new(BACKLOG),
            relay: broadcast::Sender::new(BACKLOG),
            reused: broadcast::Sender::new(BACKLOG),
            routers_file: None,
        }
    }
}

impl LoadHub {
    /// A hub that remembers its routers in the node's data directory.
    pub(crate) fn open(data_dir: &Path) -> Self {
        let (path, now) = (data_dir.join(known_routers::FILE), Instant::now());
        let known = KnownRouters::load(&path, now).inspect_err(|error| {
            if error.kind() != std::io::ErrorKind::NotFound {
                tracing::warn!(%error, "can't read the routers of the previous run; name all routers to `cairn apply`");
            }
        });
        Self {
            table: Mutex::new(Table {
                known_routers: known.unwrap_or_default(),
                ..Table::default()
            }),
            routers_file: Some(Mutex::new((path, now))),
            ..Self::default()
        }
    }

    /// Saves the known routers, unless that has happened `within` this time.
    fn save_routers(&self, within: Duration) {
        let Some(file) = &self.routers_file else { return };
        let (path, saved_at) = &mut *file.lock();
        if saved_at.elapsed() < within {
            return;
        }
        *saved_at = Instant::now();
        let bytes = self.table.lock().known_routers.encode(*saved_at);
        if let Err(error) = cairn_net::own_file::replace(path, &[&bytes]) {
            tracing::warn!(%error, "can't save the known routers; after a restart, name all routers to `cairn apply`");
        }
    }

    /// Accepts validated frames. Sends new frames to all feed subscribers and, unless relayed by another node, to the
    /// other nodes.
    pub(crate) fn publish(&self, frames: SoftFrames) -> Counts {
        let now = Instant::now();
        let mut counts = Counts::default();
        let mut new = Vec::with_capacity(frames.frames.len());
        let mut reused_reports = Vec::new();
        let mut of_namesakes = Vec::new();
        let mut routers_changed = false;
        {
            let mut table = self.table.lock();
            for frame in frames.frames {
                if let Some(Frame::Reused(reused)) = &frame.frame {
                    // An error means that no agent is connected to this node.
                    let _ = self.reused.send(Arc::new(reused.clone()));
                    reused_reports.push(frame);
                    continue;
                }
                match table.keep(&frame, now) {
                    Kept::New => {
                        routers_changed |= table.hear(&frame, now);
                        table.keep_findings(&frame, now);
                        new.push(frame);
                    }
                    Kept::OfNamesake => {
                        routers_changed |= table.hear(&frame, now);
                        counts.old += 1;
                        of_namesakes.push(frame);
                    }
                    Kept::Old => counts.old += 1,
                    Kept::Full => counts.full += 1,
                }
            }
        }
        counts.new = new.len() + reused_reports.len();
        if routers_changed {
            self.save_routers(Duration::ZERO);
        }
        if !frames.relayed && counts.new + of_namesakes.len() > 0 {
            let group = new
                .iter()
                .chain(&reused_reports)
                .chain(&of_namesakes)
                .cloned()
                .collect();
            let _ = self.relay.send(Arc::new(group));
        }
        if !new.is_empty() {
            let _ = self.feed.send(Arc::new(new));
        }
        counts
    }

    /// Returns the kept frames, and a receiver for all later frames.
    pub(crate) fn subscribe(&self) -> (Vec<SoftFrame>, broadcast::Receiver<Group>) {
        let table = self.table.lock();
        let receiver = self.feed.subscribe();
        let frames = table
            .loads
            .values()
            .chain(table.routers.values())
            .map(|kept| kept.frame.clone())
            .collect();
        (frames, receiver)
    }

    /// The sources whose engines are unresponsive or report being unhealthy.
    pub(crate) fn unreachable_sources(&self) -> HashSet<String> {
        self.sources_with(|load| !load.healthy)
    }

    /// The sources whose latest load report meets a condition.
    pub(crate) fn sources_with(&self, condition: impl Fn(&LoadReport) -> bool) -> HashSet<String> {
        let table = self.table.lock();
        let fits = |kept: &Entry| matches!(&kept.frame.frame, Some(Frame::Load(load)) if condition(load));
        let loads = table.loads.iter().filter(|(_, kept)| fits(kept));
        loads.map(|(source, _)| source.clone()).collect()
    }

    /// The age of a source's load report, unless that has expired.
    pub(crate) fn age_of(&self, source: &str) -> Option<Duration> {
        self.table.lock().loads.get(source).map(|kept| kept.at.elapsed())
    }

    /// Whether a router reports revoked keys that the index may lack.
    pub(crate) fn knows_revoked_keys(&self) -> bool {
        let RoutersReply { routers, absent } = self.routers();
        let mut states = routers.iter().chain(&absent).flat_map(|router| &router.state);
        states.any(|state| !state.revoked_keys.is_empty())
    }

    /// The release of each source's agent.
    pub(crate) fn agent_releases(&self) -> HashMap<String, String> {
        let release = |(source, kept): (&String, &Entry)| match &kept.frame.frame {
            Some(Frame::Load(load)) => Some((source.clone(), load.release.clone())),
            Some(Frame::Router(_) | Frame::Reused(_)) | None => None,
        };
        self.table.lock().loads.iter().filter_map(release).collect()
    }

    /// The routers that have sent notes.
    pub(crate) fn routers(&self) -> RoutersReply {
        self.table.lock().known_routers.list(Instant::now())
    }

    /// Takes the leader's word on the routers that this node hasn't heard itself.
    pub(crate) fn adopt_routers(&self, routers: RoutersReply) {
        (self.table.lock().known_routers).adopt(routers, Duration::ZERO, Instant::now());
        self.save_routers(Duration::ZERO);
    }

    /// See [`KnownRouters::forget`].
    pub(crate) fn forget_router(&self, place: &str, ago: Duration) {
        self.table.lock().known_routers.forget(place, ago, Instant::now());
    }

    /// Whether a router has a version of the configuration from after this time.
    pub(crate) fn has_router_beyond(&self, at_ms: u64) -> bool {
        self.table.lock().known_routers.has_version_after(at_ms, Instant::now())
    }

    /// The findings of all routers, each once.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let table = self.table.lock();
        let mut all: Vec<&Finding> = table.findings.values().flat_map(|(_, notes)| &notes.findings).collect();
        // The worst severity stays.
        all.sort_by_key(|finding| {
            (
                finding.subject(),
                finding.severity != "error",
                finding.severity != "warning",
            )
        });
        all.dedup_by_key(|finding| finding.subject());
        all.into_iter().take(FINDINGS_MAX).cloned().collect()
    }

    /// The least used engine of each pool, by the latest notes. All routers see the same turns.
    pub(crate) fn least_used(&self) -> Vec<PoolEngine> {
        let table = self.table.lock();
        let latest = table.findings.values().max_by_key(|(at, _)| *at);
        latest.map(|(_, notes)| notes.least_used.clone()).unwrap_or_default()
    }

    /// The summary of each pool, by name. Each router counts its own requests, but sees all engines and the whole demand.
    pub(crate) fn pools(&self) -> Vec<PoolSummary> {
        let (table, mut pools) = (self.table.lock(), BTreeMap::new());
        for part in table.findings.values().flat_map(|(_, notes)| &notes.pools) {
            let add = |all: &mut PoolSummary| {
                all.engines = all.engines.max(part.engines);
                all.engines_needed = all.engines_needed.max(part.engines_needed);
                all.requests = all.requests.saturating_add(part.requests);
                all.prompt_tokens = all.prompt_tokens.saturating_add(part.prompt_tokens);
                all.cached_tokens = all.cached_tokens.saturating_add(part.cached_tokens);
                all.slo_requests = all.slo_requests.saturating_add(part.slo_requests);
                all.slo_met = all.slo_met.saturating_add(part.slo_met);
                all.has_generated |= part.has_generated;
                all.has_pooled |= part.has_pooled;
                if all.lent_workers.is_empty() {
                    all.lent_workers.clone_from(&part.lent_workers);
                }
            };
            pools.entry(&part.pool).and_modify(add).or_insert_with(|| part.clone());
        }
        pools.into_values().collect()
    }

    /// The groups in lockstep, by the latest notes that have any.
    pub(crate) fn lockstep_groups(&self) -> Vec<LockstepGroup> {
        let table = self.table.lock();
        let with_groups = table.findings.values().filter(|(_, notes)| !notes.groups.is_empty());
        let latest = with_groups.max_by_key(|(at, _)| *at);
        latest.map(|(_, notes)| notes.groups.clone()).unwrap_or_default()
    }

    /// A receiver for later frames from clients of this node.
    pub(crate) fn subscribe_own(&self) -> broadcast::Receiver<Group> {
        self.relay.subscribe()
    }

    /// A receiver for later reports of reused blocks.
    pub(crate) fn subscribe_reused(&self) -> broadcast::Receiver<Arc<Reused>> {
        self.reused.subscribe()
    }

    /// Drops the frames of silent senders.
    pub(crate) fn expire(&self) {
        self.save_routers(ROUTERS_SAVED_EVERY);
        let now = Instant::now();
        let mut table = self.table.lock();
        table.loads.retain(|_, kept| now.duration_since(kept.at) < LOAD_TTL);
        table.known_routers.expire(now);
        table.routers.retain(|_, kept| now.duration_since(kept.at) < ROUTER_TTL);
        table
            .findings
            .retain(|_, (at, _)| now.duration_since(*at) < FINDINGS_TTL);
    }
}

enum Kept {
    New,
    Old,
    /// Notes of a router that has started before the last one with its name.
    OfNamesake,
    Full,
}

impl Table {
    /// Returns whether the saved routers are outdated.
    fn hear(&mut self, frame: &SoftFrame, now: Instant) -> bool {
        let Some(Frame::Router(router)) = &frame.frame else {
            return false;
        };
        let notes = router.notes.as_ref();
        notes.is_some_and(|notes| self.known_routers.hear(&router.router, router.boot, notes, now))
    }

    fn keep_findings(&mut self, frame: &SoftFrame, now: Instant) {
        if let Some(Frame::Router(router)) = &frame.frame
            && let Some(notes) = &router.notes
        {
            if notes.state.as_ref().is_some_and(|state| state.is_stopping) {
                self.findings.remove(&router.router);
                return;
            }
            self.findings.insert(
                router.router.clone(),
                (
                    now,
                    RouterNotes {
                        adapters: Vec::new(),
                        last_tenants: Vec::new(),
                        ..notes.clone()
                    },
                ),
            );
        }
    }

    fn keep(&mut self, frame: &SoftFrame, now: Instant) -> Kept {
        let (map, max, name, version) = match &frame.frame {
            Some(Frame::Load(load)) => (&mut self.loads, LOADS_MAX, &load.source, (load.boot, load.n)),
            Some(Frame::Router(router)) => (&mut self.routers, ROUTERS_MAX, &router.router, (router.boot, router.n)),
            Some(Frame::Reused(_)) | None => return Kept::Old,
        };
        if let Some(kept) = map.get_mut(name) {
            let has_notes = matches!(&frame.frame, Some(Frame::Router(router)) if router.notes.is_some());
            if has_notes && version.0 < kept.version.0 {
                return Kept::OfNamesake;
            }
            if version <= kept.version {
                return Kept::Old;
            }
            *kept = Entry {
                version,
                at: now,
                frame: frame.clone(),
            };
            return Kept::New;
        }
        if map.len() >= max {
            return Kept::Full;
        }
        map.insert(
            name.clone(),
            Entry {
                version,
                at: now,
                frame: frame.clone(),
            },
        );
        Kept::New
    }
}

#[cfg(test)]
mod tests {
    use cairn_proto::v1::{LoadReport, RouterFrame};

    use super::*;

    fn load(source: &str, boot: u64, n: u64) -> SoftFrame {
        let report = LoadReport {
            source: source.to_owned(),
            boot,
            n,
            ..LoadReport::default()
        };
        SoftFrame {
            frame: Some(Frame::Load(report)),
        }
    }

    fn router(boot: u64, n: u64) -> SoftFrame {
        let frame = RouterFrame {
            router: "r".to_owned(),
            boot,
            n,
            ..RouterFrame::default()
        };
        SoftFrame {
            frame: Some(Frame::Router(frame)),
        }
    }

    fn publish(hub: &LoadHub, frames: Vec<SoftFrame>, relayed: bool) -> Counts {
        hub.publish(SoftFrames { frames, relayed })
    }

    #[test]
    fn only_newer_frames_are_accepted() {
        let hub = LoadHub::default();
        let new = |n| Counts {
            new: n,
            ..Counts::default()
        };
        assert_eq!(publish(&hub, vec![load("a", 1, 5), router(1, 1)], false), new(2));
        assert_eq!(
            publish(&hub, vec![load("a", 1, 5), load("a", 1, 4), router(1, 1)], false).old,
            3
        );
        assert_eq!(publish(&hub, vec![load("a", 1, 6), router(2, 0)], false), new(2));
        assert_eq!(
            publish(&hub, vec![router(1, 9)], false).old,
            1,
            "the frame comes from an earlier start of the router"
        );
        assert_eq!(hub.subscribe().0.len(), 2);
    }

    #[test]
    fn only_frames_of_own_clients_are_relayed() {
        let hub = LoadHub::default();
        let (mut relay, (_, mut feed)) = (hub.subscribe_own(), hub.subscribe());
        publish(&hub, vec![load("a", 1, 1)], false);
        publish(&hub, vec![load("b", 1, 1)], true);
        assert_eq!(feed.len(), 2);
        assert_eq!(relay.try_recv().unwrap()[0], load("a", 1, 1));
        assert!(relay.try_recv().is_err());
        assert_eq!(feed.try_recv().unwrap()[0], load("a", 1, 1));
    }

    #[test]
    fn reused_reports_are_sent_to_agents_and_other_nodes() {
        let hub = LoadHub::default();
        let (mut relay, (_, mut feed), mut agents) = (hub.subscribe_own(), hub.subscribe(), hub.subscribe_reused());
        let reused = Reused {
            worker: 3,
            keys: vec![1, 2],
            tokens: 16,
            ..Reused::default()
        };
        let frame = SoftFrame {
            frame: Some(Frame::Reused(reused.clone())),
        };
        assert_eq!(publish(&hub, vec![frame.clone()], false).new, 1);
        assert_eq!(*agents.try_recv().unwrap(), reused);
        assert_eq!(relay.try_recv().unwrap()[0], frame);
        publish(&hub, vec![frame], true);
        assert!(agents.try_recv().is_ok() && relay.try_recv().is_err());
        assert!(feed.try_recv().is_err(), "not sent to feed subscribers");
        assert!(hub.subscribe().0.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn frame_of_a_router_does_not_wait_for_load_reports() {
        let hub = LoadHub::default();
        let (_, mut feed) = hub.subscribe();
        let time = Duration::from_millis(10);
        for (later, expected) in [(load("b", 1, 1), time), (router(1, 1), ROUTER_COLLECT_FOR)] {
            publish(&hub, vec![later], false);
            let start = tokio::time::Instant::now();
            let (frames, _) = collect(Ok(Arc::new(vec![load("a", 1, 1)])), &mut feed, time).await;
            assert_eq!((frames.len(), start.elapsed()), (2, expected));
        }
    }

    #[test]
    fn frames_of_silent_senders_expire() {
        let hub = LoadHub::default();
        publish(&hub, vec![router(1, 1), load("a", 1, 1)], false);
        let back = |kept: &mut Entry, by| kept.at = kept.at.checked_sub(by).unwrap();
        back(hub.table.lock().routers.get_mut("r").unwrap(), ROUTER_TTL);
        hub.expire();
        assert_eq!(hub.subscribe().0, vec![load("a", 1, 1)]);
        back(hub.table.lock().loads.get_mut("a").unwrap(), LOAD_TTL);
        hub.expire();
        assert!(hub.subscribe().0.is_empty());
    }
}
