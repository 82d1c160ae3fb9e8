//! One member of the Raft group: proposes, reads, handles messages of peers and changes the membership.

mod contact;
mod disk;
mod election;
mod force_new_cluster;
mod members;
mod receive;
mod restart;
mod restore;
mod retention;
mod view;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairn_index::{IndexState, Reply};
use openraft::SnapshotPolicy;
use openraft::error::{ClientWriteError, InitializeError, RaftError};
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::directory::{DataDir, DirectoryError, Identity, REPLACE_DATA};
use crate::engine::{EngineError, SledEngine, VALUE_BYTES_MAX};
use crate::log::LogStore;
use crate::machine::{Machine, Observer, StateFile};
use crate::network::{Network, PeerTransport, Transfers};
use crate::snapshot::{SnapshotDir, SnapshotError};
use crate::types::{Payload, Peer, Raft, StorageError, TypeConfig};
use crate::wire::cluster_hash;

pub(crate) use contact::Contact;
pub use disk::DiskLimits;
pub use force_new_cluster::{force_new_cluster, force_new_cluster_if};
pub use members::ChangeError;
pub use receive::ReceiveError;
pub use restore::restore;
pub use retention::Retention;
pub use view::{MemberView, NodeView, ViewCursor};

/// Maximum number of entries of one append message. Entries aim at 64 KiB, so the limit on bytes takes effect first.
pub(crate) const PAYLOAD_ENTRIES_MAX: u64 = 256;
/// Largest command in bytes. The log adds less than 64 bytes of framing.
pub const COMMAND_BYTES_MAX: usize = VALUE_BYTES_MAX - 64;
/// How long [`Consensus::close`] waits for other handles.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The only data group so far.
const GROUP: u32 = 0;

/// How a member is opened.
#[derive(Clone, Debug)]
pub struct Options {
    /// Data directory.
    pub dir: PathBuf,
    /// Name of the cluster.
    pub cluster: String,
    /// Id of this node; never 0.
    pub node: u64,
    /// Random number that identifies a new data directory.
    pub store_if_new: u64,
    /// Interval of the leader's heartbeats; also the time limit of one append message.
    pub heartbeat: Duration,
    /// A follower that hears nothing from the leader for this long starts an election. The actual timeout is random,
    /// between this value and twice this value.
    pub election: Duration,
    /// When snapshots are taken and how much log is kept.
    pub retention: Retention,
    /// The disk limits at which the node stops accepting writes.
    pub disk: DiskLimits,
    /// How often a node with a full disk checks for free space.
    pub full_disk_retry: Duration,
}

impl Options {
    /// Defaults for a directory, cluster and node.
    #[must_use]
    pub fn new(dir: PathBuf, cluster: &str, node: u64, store_if_new: u64) -> Self {
        Self {
            dir,
            cluster: cluster.to_owned(),
            node,
            store_if_new,
            heartbeat: Duration::from_millis(200),
            election: Duration::from_millis(1000),
            retention: Retention::default(),
            disk: DiskLimits::default(),
            full_disk_retry: Duration::from_secs(5),
        }
    }
}

/// Why a member can't start.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The data directory can't be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The log can't be used.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The snapshot can't be used.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// The snapshot directory can't be listed.
    #[error("can't read the snapshot directory {}", dir.display())]
    SnapshotDir {
        /// The directory.
        dir: PathBuf,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// Entries between the snapshot and the log are missing.
    #[error(
        "the log in {} is purged up to entry {purged}, but the snapshot ends at entry {snapshot}: entries are missing; \
         {REPLACE_DATA}",
        dir.display()
    )]
    Gap {
        /// Data directory.
        dir: PathBuf,
        /// Last purged entry.
        purged: u64,
        /// Last entry of the snapshot; 0 if there is none.
        snapshot: u64,
    },
    /// Stored values can't be decoded.
    #[error("can't read the stored Raft state: {0}")]
    Storage(String),
    /// The settings are invalid, or the data doesn't permit this.
    #[error("{0}")]
    Settings(String),
    /// The caller's check rejected the operation.
    #[error("{0}")]
    Refused(String),
    /// Raft failed during startup.
    #[error("Raft didn't start: {0}")]
    Core(String),
}

impl From<StorageError> for OpenError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error.to_string())
    }
}

impl OpenError {
    fn is_full_disk(&self) -> bool {
        matches!(
            self,
            Self::Directory(DirectoryError::Full { .. }) | Self::Engine(EngineError::Full { .. })
        )
    }
}

/// Why a command wasn't committed, as far as this node knows.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Another node is the leader.
    #[error("this node isn't the leader")]
    NotLeader {
        /// Id and address of the leader, if known.
        leader: Option<(u64, String)>,
    },
    /// The outcome is unknown: this node lost leadership or stopped.
    #[error("the outcome is unknown because leadership changed; send the command again")]
    Unknown,
    /// This node accepts no writes.
    #[error("this node accepts no writes: {0}")]
    Stopped(String),
    /// The command doesn't fit into a log entry.
    #[error("the command has {len} bytes, but a log entry has space for {COMMAND_BYTES_MAX}")]
    TooLarge {
        /// The command's length in bytes.
        len: usize,
    },
}

/// A committed and applied command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed {
    /// The command's log position.
    pub index: u64,
    /// The reply of the state machine.
    pub reply: Reply,
}

/// A proposed command.
pub struct Pending {
    receiver: tokio::sync::oneshot::Receiver<openraft::raft::ClientWriteResult<TypeConfig>>,
    _counted: Arc<()>,
}

impl Pending {
    /// Waits until the command is committed and applied on this node.
    ///
    /// # Errors
    /// [`ProposeError`]. After [`ProposeError::Unknown`] the command may have been committed or not.
    pub async fn wait(self) -> Result<Committed, ProposeError> {
        match self.receiver.await {
            Ok(Ok(response)) => match response.data.0 {
                Some(reply) => Ok(Committed {
                    index: response.log_id.index,
                    reply,
                }),
                None => Err(ProposeError::Unknown),
            },
            Ok(Err(ClientWriteError::ForwardToLeader(forward))) => Err(ProposeError::NotLeader {
                leader: forward.leader_id.zip(forward.leader_node.map(|peer| peer.address)),
            }),
            Ok(Err(ClientWriteError::ChangeMembershipError(error))) => Err(ProposeError::Stopped(error.to_string())),
            Err(_) => Err(ProposeError::Unknown),
        }
    }
}

/// One member of the replicated group; clones share the state.
#[derive(Clone)]
pub struct Consensus {
    inner: Arc<Inner>,
}

/// Whether Raft runs on this node. Reads work in every state.
#[derive(Clone, Debug, PartialEq, Eq)]
enum RunState {
    Running,
    /// The disk is full. Raft starts again once there is space.
    DiskFull(String),
    /// Raft ended for good.
    Stopped(String),
}

/// openraft and its log, which a restart replaces together.
struct Core {
    raft: Raft,
    /// `None` while the disk is full.
    log: Option<LogStore>,
}

struct Inner {
    core: RwLock<Core>,
    run_state: watch::Sender<RunState>,
    /// The member is being shut down and must not start again.
    closing: AtomicBool,
    options: Options,
    transport: Arc<dyn PeerTransport>,
    machine: Machine,
    directory: DataDir,
    cluster: u64,
    contact: Arc<Contact>,
    /// Snapshots that are being sent to other members.
    transfers: Arc<Transfers>,
    /// This node is handing leadership over; commands wait for the new leader.
    handing_over: watch::Sender<bool>,
    /// Has a clone for each command that was proposed and isn't answered yet.
    proposed: Arc<()>,
    /// Why the node accepts no writes although the disk has space left.
    disk_alarm: watch::Sender<Option<String>>,
    /// Why this version can't follow the cluster, if the node has rejected the last entries.
    outdated: watch::Sender<Option<String>>,
}

impl Inner {
    fn raft(&self) -> Raft {
        self.core.read().raft.clone()
    }

    /// Why Raft doesn't run; `error` is the text if that isn't known yet.
    fn why_stopped(&self, error: &impl std::fmt::Display) -> String {
        match &*self.run_state.borrow() {
            RunState::Running => error.to_string(),
            RunState::DiskFull(reason) | RunState::Stopped(reason) => reason.clone(),
        }
    }
}

impl Consensus {
    /// Opens the data directory and starts Raft. A node with a new directory waits until initialised or added.
    ///
    /// # Errors
    /// [`OpenError`], with cause and remedy.
    pub async fn open(
        options: Options,
        transport: Arc<dyn PeerTransport>,
        observer: Arc<dyn Observer>,
    ) -> Result<Self, OpenError> {
        let opening = options.clone();
        let opened = tokio::task::spawn_blocking(move || open_storage(&opening, observer)).await;
        let (directory, log, machine) = opened.map_err(|error| OpenError::Core(error.to_string()))??;
        let (contact, transfers) = (Arc::new(Contact::default()), Arc::new(Transfers::default()));
        let links = (&transport, &contact, &transfers);
        let raft = start_raft(&options, links, &log, &machine).await?;
        let inner = Arc::new(Inner {
            core: RwLock::new(Core { raft, log: Some(log) }),
            run_state: watch::Sender::new(RunState::Running),
            closing: AtomicBool::new(false),
            cluster: cluster_hash(&options.cluster),
            options,
            transport,
            machine,
            directory,
            contact,
            transfers,
            handing_over: watch::Sender::new(false),
            proposed: Arc::default(),
            disk_alarm: watch::Sender::new(None),
            outdated: watch::Sender::new(None),
        });
        tokio::spawn(contact::watch_leader(inner.raft().metrics(), inner.contact.clone()));
        tokio::spawn(contact::tick(Arc::downgrade(&inner.contact)));
        tokio::spawn(retention::run(inner.options.retention, Arc::downgrade(&inner)));
        tokio::spawn(restart::run(Arc::downgrade(&inner)));
        tokio::spawn(election::run(Arc::downgrade(&inner)));
        tokio::spawn(disk::run(Arc::downgrade(&inner)));
        Ok(Self { inner })
    }

    /// The identity stored in the data directory.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        self.inner.directory.identity()
    }

    /// Whether this start created the data directory.
    #[must_use]
    pub fn is_fresh(&self) -> bool {
        self.inner.directory.is_fresh()
    }

    /// Whether this node belongs to a group.
    #[must_use]
    pub fn is_initialised(&self) -> bool {
        let metrics = self.inner.raft().metrics();
        let metrics = metrics.borrow();
        metrics.last_log_index.is_some() || metrics.current_term > 0
    }

    /// Forms the group; call this method on one new member. Has no effect on a member that is initialised.
    ///
    /// # Errors
    /// The reason why openraft rejects the members.
    pub async fn initialise(&self, members: BTreeMap<u64, Peer>) -> Result<(), String> {
        match self.inner.raft().initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Proposes an encoded command. Commands proposed by one task keep their order in the log.
    ///
    /// # Errors
    /// [`ProposeError::Stopped`] if Raft has stopped on this node, or while the disk alarm is raised;
    /// [`ProposeError::TooLarge`] above [`COMMAND_BYTES_MAX`].
    pub async fn propose(&self, command: Bytes) -> Result<Pending, ProposeError> {
        // Raft ends if the log refuses an entry.
        if command.len() > COMMAND_BYTES_MAX {
            return Err(ProposeError::TooLarge { len: command.len() });
        }
        // Counted before the check, so that a hand-over waits for this command, or this command for the hand-over.
        let mut counted = self.inner.proposed.clone();
        if *self.inner.handing_over.borrow() {
            drop(counted);
            let mut handing_over = self.inner.handing_over.subscribe();
            // The result only says that the member was dropped, which the next call reports.
            let _ = handing_over.wait_for(|handing_over| !handing_over).await;
            counted = self.inner.proposed.clone();
        }
        if let Some(reason) = self.disk_alarm() {
            return Err(ProposeError::Stopped(reason));
        }
        match self.inner.raft().client_write_ff(Payload(command)).await {
            Ok(receiver) => Ok(Pending {
                receiver,
                _counted: counted,
            }),
            Err(error) => Err(ProposeError::Stopped(self.inner.why_stopped(&error))),
        }
    }

    /// Reads the replicated state. Keep `read` short: no entry is applied meanwhile.
    pub fn read<T>(&self, read: impl FnOnce(&IndexState) -> T) -> T {
        read(&self.inner.machine.shared.replica.read().state)
    }

    /// Milliseconds since this node last knew that a majority followed the leader; a day if never.
    #[must_use]
    pub fn quorum_age_ms(&self) -> u64 {
        self.inner.contact.quorum_age_ms()
    }

    /// Milliseconds since the latest moment at which this node is known to have had all committed entries; a day if
    /// never. A read is at most this old.
    #[must_use]
    pub fn read_age_ms(&self) -> u64 {
        let view = self.view();
        if view.leads {
            return self.quorum_age_ms();
        }
        self.inner.contact.read_age_ms(view.applied)
    }

    /// Why the node accepts no writes although the disk has space left; `None` if writes are accepted.
    #[must_use]
    pub fn disk_alarm(&self) -> Option<String> {
        self.inner.disk_alarm.borrow().clone()
    }

    /// Size of the log on disk in bytes; 0 while the disk is full.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.inner.core.read().log.as_ref().map_or(0, LogStore::size_on_disk)
    }

    /// Longest time that a snapshot blocked writes, in microseconds.
    #[must_use]
    pub fn snapshot_stall_us_max(&self) -> u64 {
        self.inner.machine.shared.snapshot_stall_us.load(Ordering::Relaxed)
    }

    /// Why the last snapshot build failed; `None` after a success. Failed builds are repeated.
    #[must_use]
    pub fn snapshot_error(&self) -> Option<String> {
        self.inner.machine.shared.build_error.lock().clone()
    }

    /// Number of snapshot builds that failed since the start.
    #[must_use]
    pub fn failed_snapshots(&self) -> u64 {
        self.inner.machine.shared.failed_builds.load(Ordering::Relaxed)
    }

    /// Requests a snapshot, and returns without waiting for the build.
    ///
    /// # Errors
    /// [`ProposeError::Stopped`] if Raft has stopped on this node.
    pub async fn snapshot(&self) -> Result<(), ProposeError> {
        let requested = self.inner.raft().trigger().snapshot().await;
        requested.map_err(|error| ProposeError::Stopped(self.inner.why_stopped(&error)))
    }

    /// Writes the current state to an unlinked file in the data directory. Blocks on the disk.
    ///
    /// # Errors
    /// [`SnapshotError`] if the file can't be written.
    pub fn export(&self) -> Result<StateFile, SnapshotError> {
        self.inner.machine.export()
    }

    /// Stops Raft on this node. Everything acknowledged is on disk.
    pub async fn shutdown(&self) {
        self.inner.closing.store(true, Ordering::SeqCst);
        if let Err(error) = self.inner.raft().shutdown().await {
            tracing::warn!(%error, "Raft ended with an error");
        }
    }

    /// Like [`Consensus::shutdown`], and waits until all other handles are dropped and the data directory is unlocked.
    ///
    /// Returns `false` if that takes longer than [`CLOSE_TIMEOUT`].
    pub async fn close(self) -> bool {
        self.shutdown().await;
        let inner = Arc::downgrade(&self.inner);
        let log = self
            .inner
            .core
            .read()
            .log
            .as_ref()
            .map(LogStore::downgrade)
            .unwrap_or_default();
        drop(self);
        let begun = std::time::Instant::now();
        while inner.strong_count() > 0 || !log.is_closed() {
            if begun.elapsed() > CLOSE_TIMEOUT {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        true
    }
}

async fn start_raft(
    options: &Options,
    (transport, contact, transfers): (&Arc<dyn PeerTransport>, &Arc<Contact>, &Arc<Transfers>),
    log: &LogStore,
    machine: &Machine,
) -> Result<Raft, OpenError> {
    let config = raft_config(options).validate();
    let config = Arc::new(config.map_err(|error| OpenError::Settings(format!("invalid Raft settings: {error}")))?);
    let network = Network {
        transport: transport.clone(),
        cluster: cluster_hash(&options.cluster),
        node: options.node,
        contact: contact.clone(),
        transfers: transfers.clone(),
    };
    Raft::new(options.node, config, network, log.clone(), machine.clone())
        .await
        .map_err(|error| OpenError::Core(error.to_string()))
}

fn raft_config(options: &Options) -> openraft::Config {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    // The upper limit is also the time for which a voter that heard from a leader rejects other candidates.
    let lease = millis(election::leader_lease(options.heartbeat, options.election));
    openraft::Config {
        cluster_name: options.cluster.clone(),
        heartbeat_interval: millis(options.heartbeat),
        election_timeout_min: lease - 1,
        election_timeout_max: lease,
        // `election` decides when to stand.
        enable_elect: false,
        max_payload_entries: PAYLOAD_ENTRIES_MAX,
        // `retention` decides about snapshots and purges, by time and size.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        ..openraft::Config::default()
    }
}

fn open_log(dir: &Path) -> Result<LogStore, OpenError> {
    LogStore::open(Arc::new(SledEngine::open(dir, GROUP)?))
}

fn open_storage(options: &Options, observer: Arc<dyn Observer>) -> Result<(DataDir, LogStore, Machine), OpenError> {
    let directory = DataDir::open(
        &options.dir,
        &options.cluster,
        options.node,
        options.store_if_new,
        options.disk.free_bytes_min,
    )?;
    let log = open_log(&directory.log())?;
    let snapshots = SnapshotDir::open(directory.snapshots()).map_err(|source| OpenError::SnapshotDir {
        dir: directory.snapshots(),
        source,
    })?;
    let machine = Machine::open(snapshots, options.node, observer)?;
    machine.guard_log(&log)?;
    let snapshot = machine.snapshot_index().unwrap_or(0);
    if let Some(purged) = log.purged()?.filter(|purged| purged.index > snapshot) {
        return Err(OpenError::Gap {
            dir: options.dir.clone(),
            purged: purged.index,
            snapshot,
        });
    }
    Ok((directory, log, machine))
}
