//! Members of one group in this process, connected by function calls instead of sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cairn_blocks::ClusterSeed;
use cairn_index::{Command, codec};
use cairn_raft_store::{
    AppliedEntry, ChunkReceiver, Committed, Consensus, DiskLimits, Observer, Options, Peer, PeerFuture, PeerTransport,
    Retention, TransportError,
};
use cairn_testkit::eventually;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Heartbeat interval, which is also the time that openraft gives an append request.
pub const HEARTBEAT: Duration = Duration::from_millis(50);
/// Append requests above this size have entries.
const HEARTBEAT_BYTES_MAX: usize = 160;

pub struct Nobody;

impl Observer for Nobody {
    fn applied(&self, _entry: &AppliedEntry<'_>) {}
    fn installed(&self, _index: u64, _digest: u64) {}
}

/// Connects the members, and causes faults on request.
#[derive(Default)]
pub struct Network {
    members: Mutex<BTreeMap<String, Consensus>>,
    /// How much later than requested a member has stored entries, in milliseconds.
    pub store_delay_ms: AtomicU64,
    /// Snapshot transfers break after their header.
    pub break_snapshots: AtomicBool,
    pub broken_snapshots: AtomicU64,
    /// Ids of members that can't send or receive anything.
    pub cut_off: Mutex<BTreeSet<u64>>,
    /// The links of limited bandwidth, by the address to which they lead.
    slow_links: Mutex<BTreeMap<String, SlowLink>>,
}

/// A link that carries one message after the other.
struct SlowLink {
    bytes_per_s: f64,
    /// Time from the end of a message to its reply.
    round_trip: Duration,
    busy_until: Instant,
    carried: usize,
}

impl Network {
    /// Limits the link to a member, and counts its bytes from 0.
    pub fn limit(&self, id: u64, bytes_per_s: f64, round_trip: Duration) {
        let link = SlowLink {
            bytes_per_s,
            round_trip,
            busy_until: Instant::now(),
            carried: 0,
        };
        self.slow_links.lock().insert(Group::peer(id).address, link);
    }

    /// The bytes that were sent over the limited link to a member.
    pub fn carried(&self, id: u64) -> usize {
        self.slow_links.lock()[&Group::peer(id).address].carried
    }

    /// Waits until a message has passed the link. The link stays busy even if the sender gives up.
    async fn carry(&self, peer: &Peer, bytes: usize) {
        let arrival = self.slow_links.lock().get_mut(&peer.address).map(|link| {
            let takes = Duration::from_secs_f64(bytes as f64 / link.bytes_per_s);
            link.busy_until = link.busy_until.max(Instant::now()) + takes;
            link.carried += bytes;
            link.busy_until + link.round_trip
        });
        if let Some(arrival) = arrival {
            tokio::time::sleep_until(arrival).await;
        }
    }
}

#[derive(Clone)]
struct Link {
    network: Arc<Network>,
    from: u64,
}

impl Link {
    fn member(&self, peer: &Peer) -> Result<Consensus, TransportError> {
        let member = self.network.members.lock().get(&peer.address).cloned();
        let member = member.ok_or_else(|| failed("not started"))?;
        let cut_off = self.network.cut_off.lock();
        if cut_off.contains(&self.from) || cut_off.contains(&member.identity().node) {
            return Err(failed("cut off"));
        }
        Ok(member)
    }
}

fn failed(error: impl std::fmt::Display) -> TransportError {
    TransportError::Unreachable(error.to_string())
}

impl PeerTransport for Link {
    fn append(&self, peer: &Peer, payload: Bytes, _timeout: Duration) -> PeerFuture {
        let (link, peer) = (self.clone(), peer.clone());
        Box::pin(async move {
            let has_entries = payload.len() > HEARTBEAT_BYTES_MAX;
            link.member(&peer)?;
            link.network.carry(&peer, payload.len()).await;
            let reply = link.member(&peer)?.receive_append(payload).await.map_err(failed)?;
            if has_entries {
                let delay = link.network.store_delay_ms.load(Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(delay)).await;
            }
            Ok(reply)
        })
    }

    fn vote(&self, peer: &Peer, payload: Bytes, _timeout: Duration) -> PeerFuture {
        let (link, peer) = (self.clone(), peer.clone());
        Box::pin(async move { link.member(&peer)?.receive_vote(payload).await.map_err(failed) })
    }

    fn pre_vote(&self, peer: &Peer, payload: Bytes, _timeout: Duration) -> PeerFuture {
        let (link, peer) = (self.clone(), peer.clone());
        Box::pin(async move { link.member(&peer)?.receive_pre_vote(payload).await.map_err(failed) })
    }

    fn take_over(&self, peer: &Peer, payload: Bytes, _timeout: Duration) -> PeerFuture {
        let (link, peer) = (self.clone(), peer.clone());
        Box::pin(async move { link.member(&peer)?.receive_take_over(payload).await.map_err(failed) })
    }

    fn snapshot(&self, peer: &Peer, mut chunks: ChunkReceiver) -> PeerFuture {
        let (link, peer) = (self.clone(), peer.clone());
        Box::pin(async move {
            let member = link.member(&peer)?;
            if !link.network.break_snapshots.load(Ordering::Relaxed) {
                let (sender, receiver) = tokio::sync::mpsc::channel(1);
                tokio::spawn(async move {
                    while let Some(chunk) = chunks.recv().await {
                        link.network.carry(&peer, chunk.as_ref().map_or(0, Bytes::len)).await;
                        // A receiver that has failed reports that itself.
                        let _ = sender.send(chunk).await;
                    }
                });
                return member.receive_snapshot(receiver).await.map_err(failed);
            }
            let (sender, receiver) = tokio::sync::mpsc::channel(1);
            let header = chunks.recv().await.ok_or_else(|| failed("no header"))?;
            sender.send(header).await.map_err(failed)?;
            // The caller gives up while the member waits for the file, as a server does when its client is gone.
            let _ = tokio::time::timeout(HEARTBEAT, member.receive_snapshot(receiver)).await;
            link.network.broken_snapshots.fetch_add(1, Ordering::Relaxed);
            Err(failed("connection lost"))
        })
    }
}

pub fn command() -> Bytes {
    let command = Command::InitCluster {
        cluster: "c".repeat(200),
        seed: ClusterSeed(5),
    };
    codec::encode_command(&command).into()
}

/// Commits [`command`].
pub async fn commit(leader: &Consensus) -> Committed {
    leader.propose(command()).await.unwrap().wait().await.unwrap()
}

pub struct Group {
    pub network: Arc<Network>,
    /// Limits of members that are started later.
    pub disk: DiskLimits,
    /// The election timeout of a member, by its id.
    pub election: fn(u64) -> Duration,
    /// The entries after which a member takes a snapshot.
    pub snapshot_after_entries: u64,
    pub dir: tempfile::TempDir,
}

impl Group {
    pub fn new() -> Self {
        Self {
            network: Arc::default(),
            disk: DiskLimits {
                free_bytes_min: 0,
                quota_bytes: None,
            },
            election: |_| HEARTBEAT * 20,
            snapshot_after_entries: 20,
            dir: tempfile::tempdir().unwrap(),
        }
    }

    pub fn data_dir(&self, id: u64) -> PathBuf {
        self.dir.path().join(id.to_string())
    }

    pub fn peer(id: u64) -> Peer {
        Peer {
            address: format!("member-{id}:1"),
            store: 100 + id,
        }
    }

    /// The options of a member. Snapshots are taken early, and no log is kept behind them.
    pub fn options(&self, id: u64) -> Options {
        Options {
            heartbeat: HEARTBEAT,
            election: (self.election)(id),
            disk: self.disk,
            full_disk_retry: Duration::from_millis(200),
            retention: Retention {
                snapshot_after_entries: self.snapshot_after_entries,
                keep_log_for: Duration::ZERO,
                check_every: Duration::from_millis(20),
                retry_after: Duration::from_millis(500),
                ..Retention::default()
            },
            ..Options::new(self.data_dir(id), "c", id, 100 + id)
        }
    }

    pub async fn start(&self, id: u64) -> Consensus {
        let link = Arc::new(Link {
            network: self.network.clone(),
            from: id,
        });
        let member = Consensus::open(self.options(id), link, Arc::new(Nobody)).await.unwrap();
        self.network
            .members
            .lock()
            .insert(Self::peer(id).address, member.clone());
        member
    }

    /// Stops a member and closes its data directory.
    pub async fn stop(&self, member: Consensus) {
        let address = Self::peer(member.identity().node).address;
        self.network.members.lock().remove(&address);
        assert!(member.close().await, "the data directory stays open");
    }

    /// Starts members `1..=size` and returns them with the leader first.
    pub async fn start_all(&self, size: u64) -> Vec<Consensus> {
        let mut members = Vec::new();
        for id in 1..=size {
            members.push(self.start(id).await);
        }
        let peers = (1..=size).map(|id| (id, Self::peer(id))).collect();
        members[0].initialise(peers).await.unwrap();
        // A member votes before it has the list of members, but it needs that list to become a candidate itself.
        eventually("a leader is elected, and all know the members", async || {
            let views = || members.iter().map(Consensus::view);
            views().any(|view| view.leads) && views().all(|view| view.members.len() == members.len())
        })
        .await;
        members.sort_by_key(|member| !member.view().leads);
        members
    }
}
