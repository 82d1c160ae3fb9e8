//! State shared by all services of an index node.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cairn_index::{Command, Reply, codec};
use cairn_proto::v1;
use cairn_raft_store::{Committed, Consensus, ProposeError, ReceiveError};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

use crate::batcher::Batcher;
use crate::config::Config;
use crate::feature_levels::Subscribers;
use crate::feed_log::FeedLog;
use crate::feed_snapshot::FeedSnapshots;
use crate::leadership::Leadership;
use crate::leases::Leases;
use crate::load_sync::LoadHub;
use crate::metrics::{Levels, Metrics};
use crate::peers::{FORWARDED, Peers};
use crate::starvation::Starvation;

/// How long a call waits for a leader, so that most callers don't notice an election.
const LEADER_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a call waits until this node has applied everything that was committed before the call.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);
/// How long a call waits for its command to commit.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Time without contact to a majority after which a node counts as cut off from the leader.
pub(crate) const NO_CONTACT_MS: u64 = 5_000;

/// One index node.
pub(crate) struct Node {
    pub(crate) config: Config,
    pub(crate) consensus: Consensus,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) peers: Peers,
    pub(crate) feed: Arc<FeedLog>,
    pub(crate) snapshots: FeedSnapshots,
    pub(crate) subscribers: Subscribers,
    pub(crate) loads: Arc<LoadHub>,
    pub(crate) batcher: Batcher,
    pub(crate) leases: Leases,
    /// Held while the leader checks and commits a change that depends on the previous one.
    pub(crate) changing: tokio::sync::Mutex<()>,
    pub(crate) started: Instant,
    pub(crate) metrics: Metrics,
    pub(crate) starvation: Mutex<Starvation>,
    /// Whether `config.advertise` was configured. Otherwise the value is only the address that this node listens on.
    pub(crate) has_configured_address: bool,
    /// What this node waits for before becoming a member of a cluster. Empty for a member.
    pub(crate) waits_for: Mutex<String>,
    /// The error, if the leader's messages are addressed to another data directory of this node.
    pub(crate) other_directory: OnceLock<String>,
    /// Cancelled when the node stops; open streams end then.
    pub(crate) stopping: CancellationToken,
}

/// Which node serves a call.
pub(crate) enum Target {
    /// This node, the leader.
    Local,
    /// The leader at this address.
    Leader(String),
}

impl Node {
    /// Waits until this node has applied everything that was committed before the call, or the entry `enough`.
    pub(crate) async fn catch_up(&self, enough: Option<u64>) -> Result<(), Status> {
        let (begun, logged) = (Instant::now(), self.consensus.view().last_log);
        loop {
            let applied = self.feed.applied();
            // A new leader has a quorum before applying the entries of earlier terms.
            let is_complete = u128::from(self.consensus.read_age_ms()) <= begun.elapsed().as_millis()
                && (applied >= logged || !self.consensus.view().leads);
            if is_complete || enough.is_some_and(|entry| applied >= entry) {
                return Ok(());
            }
            if begun.elapsed() > CATCH_UP_TIMEOUT {
                return Err(Status::unavailable(
                    "this node has no contact to a majority of the index nodes, or is catching up; use another one",
                ));
            }
            tokio::time::sleep(CATCH_UP_INTERVAL).await;
        }
    }

    pub(crate) fn current_leadership(&self) -> Leadership {
        self.leadership.borrow().clone()
    }

    /// Decides which node serves a call that needs the leader. Waits up to [`LEADER_TIMEOUT`] for a leader.
    pub(crate) async fn target<T>(&self, call: &'static str, request: &Request<T>) -> Result<Target, Status> {
        let forwarded = request.metadata().contains_key(FORWARDED);
        let mut leadership = self.leadership.clone();
        let known = tokio::time::timeout(
            LEADER_TIMEOUT,
            leadership.wait_for(|now| now.leader.is_some() || now.blocked.is_some() || now.stopped.is_some()),
        )
        .await;
        let now = match known {
            Ok(Ok(now)) => now.clone(),
            Ok(Err(_)) | Err(_) => {
                Metrics::count(&self.metrics.rejected, "no_leader");
                return Err(Status::unavailable(
                    "no leader is known: a majority of the index nodes must be running",
                ));
            }
        };
        if let Some(reason) = &now.stopped {
            return Err(Status::unavailable(format!("this node has stopped: {reason}")));
        }
        if now.leads {
            return Ok(Target::Local);
        }
        if forwarded {
            return Err(now.unavailable("leadership changed; retry"));
        }
        match &now.leader {
            Some((_, address)) => {
                Metrics::count(&self.metrics.forwarded, call);
                Ok(Target::Leader(address.clone()))
            }
            None => Err(now.unavailable("no leader is known; retry")),
        }
    }

    /// Proposes a command and waits for the reply.
    pub(crate) async fn commit(&self, command: &Command) -> Result<Committed, Status> {
        let bytes = Bytes::from(codec::encode_command(command));
        let proposed = async { self.consensus.propose(bytes).await?.wait().await };
        match tokio::time::timeout(COMMIT_TIMEOUT, proposed).await {
            Ok(Ok(committed)) => Ok(committed),
            Ok(Err(error)) => Err(self.not_committed(&error)),
            Err(_) => Err(Status::unavailable(
                "no majority confirmed the write in time, its outcome is unknown; retry",
            )),
        }
    }

    pub(crate) fn not_committed(&self, error: &ProposeError) -> Status {
        match error {
            ProposeError::NotLeader { .. } | ProposeError::Unknown => {
                self.current_leadership().unavailable("leadership changed; retry")
            }
            ProposeError::Stopped(_) => Status::unavailable(error.to_string()),
            ProposeError::TooLarge { .. } => Status::invalid_argument(error.to_string()),
        }
    }

    /// Like [`Node::commit`], for a command about an object that must exist. `not_found` is the error message
    /// otherwise.
    pub(crate) async fn commit_existing(
        &self,
        command: &Command,
        not_found: impl Fn() -> String,
    ) -> Result<(), Status> {
        match self.commit(command).await?.reply {
            Reply::Unknown => Err(Status::not_found(not_found())),
            Reply::Done | Reply::Register(_) | Reply::Batches(_) => Ok(()),
        }
    }

    /// Why this node isn't a member of a cluster yet; `None` for a member.
    fn waiting(&self) -> Option<String> {
        if self.consensus.is_initialised() {
            // The join call may still run.
            return None;
        }
        let waits_for = self.waits_for.lock();
        (!waits_for.is_empty()).then(|| format!("it isn't a member of a cluster yet, and waits for {waits_for}"))
    }

    /// Logs once that this node can't follow the cluster, if a message for another data directory isn't just a late
    /// message from before the join.
    pub(crate) fn check_directory(&self, error: &ReceiveError) {
        let has_no_contact = self.consensus.quorum_age_ms() > NO_CONTACT_MS;
        if self.consensus.is_initialised() && has_no_contact && self.other_directory.set(error.to_string()).is_ok() {
            tracing::error!(data_dir = %self.config.data_dir.display(), %error, "this node can't follow its cluster");
        }
    }

    /// This node as a member, for status replies.
    pub(crate) fn own_member(&self) -> v1::Member {
        let view = self.consensus.view();
        let (applied, digest) = self.consensus.read(|state| (state.applied().0, state.digest().0));
        let address = view
            .member(view.node)
            .map_or_else(|| self.config.advertise.clone(), |m| m.peer.address.clone());
        let warnings = cairn_telemetry::ConfigWarning::all()
            .into_iter()
            .map(|warning| v1::ConfigWarning {
                setting: warning.setting,
                problem: warning.problem,
                remedy: warning.remedy,
                costly: warning.costly,
            });
        let (starved_elections, stall_ms) = self.starvation.lock().summary();
        v1::Member {
            starved_elections,
            stall_ms,
            release: cairn_telemetry::RELEASE.to_owned(),
            id: view.node,
            address,
            role: view.role.to_owned(),
            term: view.term,
            applied_index: applied,
            digest: format!("{digest:016x}"),
            config_warnings: warnings.collect(),
            log_bytes: self.consensus.log_bytes(),
            disk_alarm: self.consensus.disk_alarm().or(self.waiting()).unwrap_or_default(),
        }
    }

    /// Whether the node serves reads that are at most `max_read_lag_ms` old; the error is the reason.
    pub(crate) fn ready(&self) -> Result<(), String> {
        if let Some(reason) = self.current_leadership().stopped {
            return Err(format!("stopped: {reason}"));
        }
        if let Some(waiting) = self.waiting() {
            return Err(waiting);
        }
        let (age, limit) = (self.consensus.read_age_ms(), self.config.max_read_lag_ms);
        // Report this cause first, because the checks below would only show the effects.
        if let Some(reason) = self.other_directory.get().filter(|_| age > limit) {
            return Err(reason.clone());
        }
        if self.consensus.read(|state| state.registry().seed.is_none()) {
            return Err("the first log entry of the cluster isn't applied yet".to_owned());
        }
        if age > limit {
            return Err(format!(
                "reads may lack what was committed in the last {age} ms, and the limit is {limit} ms: this node has no \
                 contact to a majority, or is catching up"
            ));
        }
        Ok(())
    }

    /// Number of sources, and number of blocks over all holders.
    pub(crate) fn source_and_block_counts(&self) -> (usize, u64) {
        self.consensus.read(|state| {
            let holders = state.registry().holders.keys();
            let blocks = holders.map(|holder| state.residency().holder_digest(*holder).blocks);
            (state.registry().sources.len(), blocks.sum())
        })
    }

    /// Updates the gauges.
    pub(crate) fn refresh_metrics(&self) {
        let view = self.consensus.view();
        let (sources, blocks) = self.source_and_block_counts();
        self.metrics.set(Levels {
            applied: view.applied,
            term: view.term,
            leads: view.leads,
            quorum_age_ms: self.consensus.quorum_age_ms(),
            log_bytes: self.consensus.log_bytes(),
            members: view.members.len(),
            sources,
            blocks,
            snapshot_stall_us: self.consensus.snapshot_stall_us_max(),
            disk_full: view.is_disk_full,
            disk_alarm: self.consensus.disk_alarm().is_some() || view.is_disk_full,
            read_age_ms: self.consensus.read_age_ms(),
            snapshot_failing: self.consensus.snapshot_error().is_some(),
        });
    }
}
